//! Published ports with one target are independent of each other.

use tests::prelude::*;

fn plan(ports: &[u16]) -> perf::lab::overlay::Plan {
    let plan = overlay_hosts(&[1, 1]).with_kernel_host(0);
    let backends = [0, 1].map(|container| json!({ "address": plan.addresses(container)[0] }));
    let ports = Vec::from_iter(ports.iter().map(|port| format!("{port}:{ECHO_PORT}")));
    plan.with_toml(&service_toml("s", json!({ "vip": VIP, "ports": ports, "backends": backends })))
}

#[test]
fn connections_last_while_their_own_port_is_published() {
    let mut testbed = Testbed::start(plan(&[8080, 9090]));
    (0..2).for_each(|container| serve(testbed.container(container), ECHO_PORT, container));
    let client = testbed.host(2).reopen();
    let host = testbed.host_address(0);
    let mut streams = Vec::<(u16, TcpStream)>::new();
    for ports in [&[8080, 9090][..], &[9090], &[7070, 9090], &[9090, 8080, 7070], &[8080], &[6060]]
    {
        testbed.reload(plan(ports));
        for (port, mut stream) in streams.extract_if(.., |(port, _)| !ports.contains(port)) {
            wait_until(&format!("the connection to {port} is reset"), || {
                let result = stream.write_all(&[0]).and_then(|()| stream.read_exact(&mut [0]));
                result.is_err_and(|error| error.kind() == ErrorKind::ConnectionReset)
            });
            assert!(connect(&client, (host, port)).is_err());
        }
        for (port, backend) in ports.iter().flat_map(|port| [(*port, 0), (*port, 1)]) {
            streams.push(eventually("the service selects the backend", || {
                let mut stream = connect(&client, (host, port)).unwrap();
                (read_banner(&mut stream).0 == backend).then_some((port, stream))
            }));
        }
        streams.iter_mut().for_each(|(_, stream)| round_trip(stream));
    }
}
