//! Health checks of machines, and what follows from their results.

use std::sync::atomic::AtomicU16;

use super::*;

const TIMES: &str = "interval = \"300ms\", rise = 1, fall = 4";
const TWO_MACHINES: &str = "backends = [\"192.0.2.11\", \"192.0.2.12\"]";
const CHECKED_PORT: u16 = 8008;

/// A web server that closes first, as after `Connection: close`. Returns its status code.
fn serve_status(machine: &Container, status: u16) -> Arc<AtomicU16> {
    let status = Arc::new(AtomicU16::new(status));
    let current = Arc::clone(&status);
    serve_tcp(machine.listen(("::", CHECKED_PORT)), move |mut stream, _| {
        _ = stream.read(&mut [0; 999])?;
        write!(
            stream,
            "HTTP/1.1 {} X\r\nContent-Length: 0\r\n\r\n",
            current.load(Ordering::Relaxed)
        )
    });
    status
}

fn http_check(keys: &str) -> String {
    format!("health = {{ check = \"http\", port = {CHECKED_PORT}, {keys} }}")
}

/// Whether the first backend of a service has passed its check, once the check has a result.
fn first_result(balancer: &Balancer, name: &str) -> bool {
    eventually(&format!("the check of {name} has a result"), || {
        let health = &balancer.client.row("services", "service", name)?["backends"][0]["health"];
        let is_up = health["is_up"].as_bool()?;
        (is_up == (health["last"] == "answered")).then_some(is_up)
    })
}

fn start_nginx(testbed: &Testbed<()>, machine: &Container) -> KillOnDrop {
    let directory = testbed.directory().display();
    machine.sh(&format!(
        "cd {directory}; openssl req -x509 -newkey rsa:2048 -nodes -subj /CN=any -keyout key -out crt 2>&1
         (head -c 9000 /dev/zero | tr '\\0' .; echo all is well) >page"
    ));
    let config = format!(
        "daemon off; master_process off; pid {directory}/nginx.pid; events {{}}
         http {{ access_log off; ssl_certificate {directory}/crt; ssl_certificate_key {directory}/key;
           server {{ listen 8080; return 404; }}
           server {{ listen 443 ssl; ssl_protocols TLSv1.3; ssl_reject_handshake on; }}
           server {{ listen 8080; listen 443 ssl; server_name www.example.com; root {directory};
             location /login {{ return 401; }} }}
           server {{ listen 444 ssl; ssl_protocols TLSv1.2; return 200; }} }}"
    );
    let path = testbed.directory().join("nginx.conf");
    fs::write(&path, config).unwrap();
    let mut command = Command::new("nginx");
    let nginx = KillOnDrop(machine.spawn(command.args(["-e", "stderr", "-c"]).arg(path)));
    wait_for_server(machine, ("127.0.0.1", 444));
    nginx
}

#[test]
fn checks_judge_real_servers_by_their_replies() {
    /// A query for the address of example.com, and the start of a reply without an error.
    const QUERY: &str =
        r#"send_hex = "1234 0100 0001 0000 0000 0000 07 6578616d706c65 03 636f6d 00 0001 0001""#;
    const NO_ERROR: &str = r#"expect_hex = "1234 8xx0""#;
    const SITE: &str = r#"host = "www.example.com", path = "/page""#;
    let (testbed, lan) = lan();
    let machine = &lan.machines[0];
    Mode::Masquerade.prepare(&lan, GATEWAY);
    let _nginx = start_nginx(&testbed, machine);
    let mut command = Command::new("dnsmasq");
    command.args(["-k", "-C/dev/null", "-R", "-h", "--pid-file", "-A/example.com/192.0.2.67"]);
    let _dnsmasq = KillOnDrop(machine.spawn(&mut command));
    wait_for_server(machine, ("127.0.0.1", 53));
    let other_query = QUERY.replace("636f6d", "6f7267");
    let cases = [
        ("http", 8080, SITE.to_owned(), true),
        ("http", 8080, "path = \"/page\"".to_owned(), false),
        ("http", 8080, "status = [200, \"400-404\"]".to_owned(), true),
        ("http", 8080, format!("{SITE}, status = 204"), false),
        ("http", 8080, format!("{SITE}, expect = \"is well\""), true),
        ("https", 443, format!("{SITE}, expect = \"is well\""), true),
        ("https", 443, format!("{SITE}, expect = \"is ill\""), false),
        ("https", 443, SITE.replace("/page", "/login") + ", status = 401", true),
        ("https", 443, "path = \"/page\"".to_owned(), false),
        ("https", 444, "path = \"/\"".to_owned(), true),
        ("https", 8080, SITE.to_owned(), false),
        ("tcp", TCP_PORT, "send = \"PING\\r\\n\", expect = \"PING\"".to_owned(), true),
        ("tcp", TCP_PORT, "send = \"PING\\r\\n\", expect = \"PONG\"".to_owned(), false),
        ("tcp", TCP_PORT, "expect = \"192.0.2.2\"".to_owned(), true),
        ("udp", 53, format!("{QUERY}, {NO_ERROR}"), true),
        ("udp", 53, format!("{other_query}, {NO_ERROR}"), false),
    ];
    let to_service = |(index, (check, port, keys, _)): (usize, &(&str, u16, String, bool))| {
        let health =
            format!("check = \"{check}\", port = {port}, interval = \"1s\", rise = 1, fall = 1");
        let keys = format!(
            "ports = [{}]\nbackends = [\"192.0.2.11\"]\nhealth = {{ {health}, {keys} }}",
            1000 + index
        );
        masquerading(&format!("s{index}"), &keys)
    };
    let balancer = Balancer::on_parent(
        &testbed,
        &lan,
        &String::from_iter(cases.iter().enumerate().map(to_service)),
    );
    for (index, case @ (.., passes)) in cases.iter().enumerate() {
        wait_for_eq(&format!("{case:?}"), passes, || first_result(&balancer, &format!("s{index}")));
    }
}

#[test]
fn each_port_has_its_own_tcp_check_unless_the_key_is_false() {
    let (testbed, lan) = lan();
    Mode::Masquerade.prepare(&lan, GATEWAY);
    serve(&lan.machines[0], 443, 0);
    let to_service = |name, keys| {
        let health = format!("health = {{ check = \"tcp\", {TIMES}{keys} }}");
        masquerading(name, &format!("ports = [80, 443]\n{TWO_MACHINES}\n{health}"))
    };
    let objects = to_service("each", "")
        + &to_service("first", ", each_port = false").replace("192.0.2.100", "192.0.2.101");
    let balancer = Balancer::on_parent(&testbed, &lan, &objects);
    wait_for_servers(&lan.far, 443, &[0]);
    wait_for_servers(&lan.far, 80, &[0, 1]);
    wait_for_server(&lan.far, ("192.0.2.101", 80));
    assert!((0..24).any(|_| connect(&lan.far, ("192.0.2.101", 443)).is_err()));
    wait_for_eq("the rows that name the one checked port", &4, || {
        let table = balancer.client.run("show services");
        table.lines().filter(|row| row.contains("first") && row.contains("at port 80")).count()
    });
    serve(&lan.machines[1], 443, 1);
    wait_for_servers(&lan.far, 443, &[0, 1]);
}

#[test]
fn a_failed_backend_drains_and_a_backup_serves_only_while_no_other_can() {
    let (testbed, lan) = lan();
    Mode::Masquerade.prepare(&lan, GATEWAY);
    let statuses = lan.machines.each_ref().map(|machine| serve_status(machine, 200));
    let backends =
        "backends = [\"192.0.2.11\", \"192.0.2.12\", { address = \"192.0.2.13\", backup = true }]";
    let health = http_check(&format!("{TIMES}, on_failure = \"drain\""));
    let objects = masquerading("web", &format!("ports = [80]\n{backends}\n{health}"));
    let _balancer = Balancer::on_parent(&testbed, &lan, &objects);
    wait_for_servers(&lan.far, 80, &[0, 1]);
    let mut streams = Vec::from([0, 1].map(|server| connect_to(&lan.far, vips()[0], server)));
    for (machine, status, servers) in [(0, 503, 1), (1, 503, 2), (0, 200, 0)] {
        statuses[machine].store(status, Ordering::Relaxed);
        wait_for_servers(&lan.far, 80, &[servers]);
        streams.push(connect_to(&lan.far, vips()[0], servers));
        assert_connected(&mut streams);
    }
}

#[test]
fn a_backend_serves_only_after_a_check_and_its_result_outlasts_a_restart() {
    let (testbed, lan) = lan();
    Mode::Masquerade.prepare(&lan, GATEWAY);
    serve_status(&lan.machines[0], 200);
    serve_status(&lan.machines[1], 503);
    let objects =
        masquerading("db", &format!("ports = [80]\n{TWO_MACHINES}\n{}", http_check("fall = 100")));
    let host = lan.add_host(testbed.lab(), "lb", Some(21)).unwrap();
    let tables = format!("{}{objects}", balanced_lan::network_toml(GATEWAY, PARENT));
    let mut balancer = Balancer::start(&testbed, host, &tables);
    wait_until("the primary serves", || {
        let servers = servers_at(&lan.far, 80);
        assert!(!servers.contains(&Some(1)), "the replica serves");
        servers == [Some(0)]
    });
    let mut stream = open(&lan.far, (vips()[0], 80));
    balancer.upgrade(&testbed);
    assert_eq!(servers_at(&lan.far, 80), [Some(0)]);
    balancer.kill();
    balancer.launch(&testbed);
    assert_eq!(servers_at(&lan.far, 80), [Some(0)]);
    round_trip(&mut stream);
}

#[test]
fn checks_of_a_new_process_meet_no_socket_in_time_wait() {
    let (testbed, lan) = lan();
    let machine = &lan.machines[0];
    let ports = Arc::new(std::sync::Mutex::new(Vec::new()));
    let seen = Arc::clone(&ports);
    serve_tcp(machine.listen(("::", CHECKED_PORT)), move |mut stream, client| {
        seen.lock().unwrap().push(client.port());
        _ = stream.read(&mut [0; 999])?;
        stream.write_all(b"HTTP/1.1 200 X\r\n\r\n")
    });
    let keys = format!("ports = [80]\nbackends = [\"192.0.2.11\"]\n{}", http_check(TIMES));
    let mut balancer = Balancer::on_parent(&testbed, &lan, &masquerading("web", &keys));
    let wait_for_checks = || {
        let count = ports.lock().unwrap().len();
        wait_until("three more checks", || ports.lock().unwrap().len() >= count + 3);
    };
    wait_for_checks();
    balancer.upgrade(&testbed);
    wait_for_checks();
    balancer.kill();
    balancer.launch(&testbed);
    wait_for_checks();
    let ports = ports.lock().unwrap().clone();
    assert_eq!(BTreeSet::from_iter(&ports).len(), ports.len(), "{ports:?}");
}

#[test]
fn a_stream_of_datagrams_leaves_a_machine_that_has_lost_power() {
    let (testbed, lan) = lan();
    Mode::Masquerade.prepare(&lan, GATEWAY);
    let objects = masquerading("log", &format!("ports = [\"81/udp\"]\n{TWO_MACHINES}"));
    let balancer = Balancer::on_parent(&testbed, &lan, &objects);
    balancer.wait_for_ready(2);
    let socket = lan.far.connect_udp((vips()[0], UDP_PORT).into(), Duration::from_millis(200));
    let server = || request_banner(&socket).ok().map(|(server, _)| server);
    let first = eventually("a reply", server);
    lan.router.exec(&format!("ip link set dev machine-{first} down"));
    wait_within("the other machine answers", 2 * TIMEOUT, || server() == Some(1 - first));
}

#[test]
fn an_unchecked_backup_waits_for_the_first_result_of_the_others() {
    let (testbed, lan) = lan();
    Mode::Masquerade.prepare(&lan, GATEWAY);
    let checks = lan.machines[0].listen(("::", CHECKED_PORT));
    let backends = "backends = [\"192.0.2.11\", \"192.0.2.99\", { address = \"192.0.2.12\", backup = true, check = false }]";
    let health = http_check("interval = \"20s\", timeout = \"20s\"");
    let objects = masquerading("db", &format!("ports = [80]\n{backends}\n{health}"));
    let host = lan.add_host(testbed.lab(), "lb", Some(21)).unwrap();
    let network = balanced_lan::network_toml(GATEWAY, PARENT);
    let balancer = Balancer::start(&testbed, host, &format!("{network}{objects}"));
    let (mut first_check, _) = checks.accept().unwrap();
    wait_until("three clients are dropped", || {
        assert_eq!(failure_at(&lan.far, vips()[0]), ErrorKind::TimedOut);
        balancer.client.drops("vip_standby") >= 3
    });
    first_check.write_all(b"HTTP/1.1 503 X\r\n\r\n").unwrap();
    wait_for_servers(&lan.far, 80, &[1]);
}
