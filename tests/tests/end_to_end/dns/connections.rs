//! Containers that hold many TCP connections do not keep others from using DNS over TCP.

use super::*;

/// Each of `count` containers opens 37 connections and leaves an incomplete query on each. An older
/// connection of another container and a new one must both work.
fn assert_others_are_served(count: usize, server: impl Fn(&Testbed) -> SocketAddr) {
    let names: Vec<String> = (0..count).map(|number| format!("c{number}")).collect();
    let testbed = Testbed::start(Plan::new().network("web", "").port("a", "").with_ports(&names));
    wait_until_served(&testbed, count + 1);
    let server = server(&testbed);
    let expected = Some(testbed.address("a", V4).to_string());
    let open_idle_stream = |name: &String| {
        let mut stream = connect(testbed.netns(name), server);
        assert_eq!(resolve_tcp(&mut stream, "a.").unwrap(), expected);
        stream.write_all(&[0, 67, 1]).unwrap();
        stream
    };
    let mut old_stream = connect(testbed.netns("a"), server);
    let mut idle_streams: Vec<TcpStream> = Vec::new();
    for name in &names {
        // Keeps the connection from timing out on a slow machine.
        assert_eq!(resolve_tcp(&mut old_stream, "a.").unwrap(), expected);
        idle_streams.extend((0..37).map(|_| open_idle_stream(name)));
    }
    assert_eq!(resolve_tcp(&mut connect(testbed.netns("a"), server), "a.").unwrap(), expected);
    assert_eq!(resolve_tcp(&mut old_stream, "a.").unwrap(), expected);
}

test_cases! {
    held_tcp_connections_do_not_block_dns_at_the_gateway:
        assert_others_are_served(1, |testbed| SocketAddr::new(testbed.plan().gateway(1, V4), 53)),
    /// The connections of 17 containers together exceed the global limit on DNS connections.
    held_tcp_connections_do_not_block_dns_at_127_0_0_11: assert_others_are_served(17, |_| EMBEDDED_DNS),
}
