//! Services that are created at run time: VIP allocation, draining, health checks and recovery
//! after a crash.

use tests::prelude::*;

/// The backend containers, each with the port that it listens on.
const BACKENDS: [(&str, u16); 2] = [("a", 80), ("b", 8000)];
const DRAIN_TIME: Duration = Duration::from_secs(2);
const CLIENTS: usize = 4;

fn start() -> Testbed {
    Testbed::start(Plan::new().network("web", "").port("client", "").port("a", "").port("b", ""))
}

/// Runs `heddle service` with these arguments, and returns its JSON output, if any.
pub(super) fn run_service(testbed: &Testbed, arguments: &str) -> Value {
    serde_json::from_str(&testbed.run(&format!("service {arguments}"))).unwrap_or_default()
}

/// Creates the service with both backends, and returns its VIPs.
fn create_service(testbed: &Testbed, options: &str) -> Vec<IpAddr> {
    let b_addr = SocketAddr::new(testbed.address("b", V4), BACKENDS[1].1);
    let arguments =
        format!("create frontend --network web --port 80 --backend a --backend {b_addr}{options}");
    serde_json::from_value(run_service(testbed, &arguments)["vip"].take()).unwrap()
}

/// The last message of a client, after which the server closes the connection.
const LAST_MESSAGE: [u8; 67] = [b'!'; 67];

/// Runs a server in a container until it is dropped. It sends its name, and then echoes up to
/// [`LAST_MESSAGE`].
fn start_server(testbed: &Testbed, (name, port): (&'static str, u16)) -> Repeater<()> {
    let listener = testbed.netns(name).listen(("::", port));
    listener.set_nonblocking(true).unwrap();
    Repeater::start(move || match listener.accept() {
        Ok((client, _)) => _ = thread::spawn(move || serve_client(client, name)),
        Err(_) => thread::sleep(Duration::from_micros(200)),
    })
}

fn serve_client(mut client: TcpStream, name: &str) -> io::Result<()> {
    client.set_nonblocking(false)?;
    client.write_all(name.as_bytes())?;
    let mut bytes = [0; LAST_MESSAGE.len()];
    while bytes != LAST_MESSAGE {
        client.read_exact(&mut bytes)?;
        client.write_all(&bytes)?;
    }
    Ok(())
}

/// Connects to a service, and returns the connection with the name of its backend.
fn connect(client: &Netns, service: SocketAddr) -> io::Result<(TcpStream, char)> {
    let mut stream = client.connect_tcp(service, TIMEOUT)?;
    let mut name = [0];
    stream.read_exact(&mut name)?;
    Ok((stream, name[0].into()))
}

/// Clients that send requests continuously. A result is the name of the backend, or `None` for a
/// failure.
struct Requests([Repeater<Option<char>>; CLIENTS]);

impl Requests {
    fn start(testbed: &Testbed, service: SocketAddr) -> Self {
        Self([(); CLIENTS].map(|()| {
            let netns = testbed.netns("client").reopen();
            Repeater::start(move || connect(&netns, service).and_then(request).ok())
        }))
    }

    fn count(&self, result: Option<char>) -> usize {
        self.0.iter().map(|client| client.count(|other| *other == result)).sum()
    }

    /// Waits until a backend has served `count` further requests.
    fn wait_for_served(&self, backend: char, count: usize) {
        let expected = self.count(Some(backend)) + count;
        wait_until("the backend serves requests", || self.count(Some(backend)) >= expected);
    }

    /// Returns the numbers of served and of failed requests.
    fn stop(self) -> (usize, usize) {
        let results = self.0.map(Repeater::stop).concat();
        let served = results.iter().flatten().count();
        (served, results.len() - served)
    }
}

/// Exchanges two messages. The backend closes first, so the client's port does not stay in
/// TIME_WAIT.
fn request((mut stream, name): (TcpStream, char)) -> io::Result<char> {
    echo_once(&mut stream, [67; LAST_MESSAGE.len()])?;
    echo_once(&mut stream, LAST_MESSAGE)?;
    if stream.read(&mut [0])? > 0 {
        return Err(ErrorKind::InvalidData.into());
    }
    Ok(name)
}

fn echo_once(stream: &mut TcpStream, message: [u8; LAST_MESSAGE.len()]) -> io::Result<()> {
    stream.write_all(&message)?;
    let mut reply = [0; LAST_MESSAGE.len()];
    stream.read_exact(&mut reply)?;
    if reply == message { Ok(()) } else { Err(ErrorKind::InvalidData.into()) }
}

/// A backend's row in `show services`, for the first VIP.
fn backend_status(testbed: &Testbed, backend: usize) -> Value {
    testbed.show("services")["services"][0]["backends"][backend].clone()
}

#[test]
fn draining_under_load_loses_no_request() {
    let testbed = start();
    let _servers = BACKENDS.map(|backend| start_server(&testbed, backend));
    let vips = create_service(&testbed, &format!(" --drain {}s", DRAIN_TIME.as_secs()));
    assert_eq!(vips.len(), 2, "{vips:?}");
    let client = testbed.netns("client");
    // The backend that is given by its IPv4 address does not serve the IPv6 VIP.
    let (_, name) = connect(client, SocketAddr::new(vips[1], 80)).unwrap();
    assert_eq!(name, 'a');

    let address = SocketAddr::new(vips[0], 80);
    let requests = Requests::start(&testbed, address);
    let mut connection = eventually("a connection to the first backend", || {
        connect(client, address).ok().filter(|(_, name)| *name == 'a')
    });
    ['a', 'b'].into_iter().for_each(|backend| requests.wait_for_served(backend, 67));
    // The time is taken before the command, because the drain period starts before it returns.
    let started = Instant::now();
    run_service(&testbed, "drain frontend a");
    let mut is_alive = || echo_once(&mut connection.0, [67; LAST_MESSAGE.len()]).is_ok();
    assert!(is_alive(), "the draining backend keeps its connection");
    wait_until("new connections go to the second backend", || {
        let old_count = requests.count(Some('a'));
        requests.wait_for_served('b', 257);
        requests.count(Some('a')) == old_count
    });
    if started.elapsed() < DRAIN_TIME / 2 {
        assert!(is_alive(), "the draining backend still has its connection");
        let status = backend_status(&testbed, 0);
        assert_eq!(status["state"], "draining");
        assert_eq!(status["connections"], 1);
    }
    wait_until("the connection ends after the drain time", || !is_alive());
    assert!(started.elapsed() >= DRAIN_TIME, "only {:?}", started.elapsed());
    assert_eq!(backend_status(&testbed, 0)["state"], "drained");

    run_service(&testbed, "activate frontend a");
    requests.wait_for_served('a', 67);
    let (served, failed) = requests.stop();
    assert!(served > 500 && failed == 0, "{failed} of {served} failed");
}

#[test]
fn health_checks_detect_backend_failure_and_recovery() {
    let testbed = start();
    let [a, _b] = BACKENDS.map(|backend| start_server(&testbed, backend));
    // The backends send a single letter, which is not a valid HTTP response, and do not listen on
    // UDP. Only the TCP check can pass.
    for (check, expected) in [("tcp", "answered"), ("http", "not HTTP"), ("udp", "refused")] {
        let health_flag = format!(" --health {check},interval=100ms,timeout=100ms,rise=2,fall=2");
        create_service(&testbed, &health_flag);
        wait_until(check, || {
            (0..2).all(|backend| backend_status(&testbed, backend)["health"]["last"] == expected)
        });
        wait_until("the backend's state follows its health checks", || {
            backend_status(&testbed, 0)["health"]["is_up"] == (expected == "answered")
        });
        run_service(&testbed, "rm frontend");
    }

    // The checks are slow enough that the healthy backend is not marked down while a worker waits
    // for a CPU.
    let vips = create_service(&testbed, " --health tcp,interval=1s,timeout=1s,rise=2,fall=3");
    let requests = Requests::start(&testbed, SocketAddr::new(vips[0], 80));
    ['a', 'b'].into_iter().for_each(|backend| requests.wait_for_served(backend, 67));
    drop(a);
    let down_status = json!({ "is_up": false, "last": "refused" });
    wait_until("the backend is marked down", || {
        backend_status(&testbed, 0)["health"] == down_status
    });
    let failure_count = || requests.count(None);
    let old_failures = eventually("requests in flight finish", || {
        let old_failures = failure_count();
        requests.wait_for_served('b', 67);
        (failure_count() == old_failures).then_some(old_failures)
    });
    requests.wait_for_served('b', 257);
    assert_eq!(failure_count(), old_failures, "all requests go to the healthy backend");
    let _a = start_server(&testbed, BACKENDS[0]);
    requests.wait_for_served('a', 67);
    assert_eq!(requests.stop().1, old_failures);
}

#[test]
fn a_service_is_restored_after_a_crash() {
    let mut testbed = start();
    let _servers = BACKENDS.map(|backend| start_server(&testbed, backend));
    let vips = create_service(&testbed, "");
    run_service(&testbed, "update frontend --backend-add b,weight=0");
    run_service(&testbed, "drain frontend a");
    let old_service = run_service(&testbed, "inspect frontend");
    eventually("a second passes", || {
        backend_status(&testbed, 0)["draining_for"].as_u64().filter(|seconds| *seconds > 0)
    });
    for exit in [Exit::Killed, Exit::Stopped] {
        testbed.restart(exit);
        testbed.wait_until_running();
        assert_eq!(run_service(&testbed, "inspect frontend"), old_service);
        let drain_time = backend_status(&testbed, 0)["draining_for"].as_u64().unwrap();
        assert!(drain_time > 0, "the drain time survives the restart");
        let (_, name) = connect(testbed.netns("client"), SocketAddr::new(vips[0], 80)).unwrap();
        assert_eq!(name, 'b');
    }
    run_service(&testbed, "rm frontend");
    let error = connect(testbed.netns("client"), SocketAddr::new(vips[0], 80)).unwrap_err();
    assert_ne!(error.kind(), ErrorKind::ConnectionRefused, "the removed VIP sends no reset");
}
