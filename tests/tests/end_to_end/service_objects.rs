//! Services at run time: made by the command line, with addresses that heddle chooses; drained without a loss,
//! and there again after a crash.

use std::io::{self, ErrorKind, Read, Write};
use std::net::{IpAddr, SocketAddr, TcpListener, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use dataplane::device::netns::Netns;
use serde_json::{Value, json};
use tests::{End, Family, PATIENCE, Plan, World, eventually};

/// Containers that answer, with the port that they listen to.
const BACKENDS: [(&str, u16); 2] = [("a", 80), ("b", 8000)];
/// How long a backend drains.
const DRAIN: Duration = Duration::from_secs(2);
/// Clients that ask at the same time.
const CLIENTS: usize = 4;

fn world() -> World {
    World::start(Plan::new().network("web", "").port("client", "").port("a", "").port("b", ""))
}

/// Runs `heddle service` with these words.
fn service(world: &World, words: &str) -> Value {
    let words: Vec<&str> = ["service"].into_iter().chain(words.split(' ')).collect();
    let said = world.call(&words).unwrap();
    serde_json::from_str(&said).unwrap_or_default()
}

/// Makes the service, with both backends. Answers its addresses.
fn create(world: &World, more: &str) -> Vec<IpAddr> {
    let b = SocketAddr::new(world.plan().address("b", Family::V4), BACKENDS[1].1);
    let words = format!("create frontend --network web --port 80 --backend a --backend {b}{more}");
    let made = service(world, &words);
    serde_json::from_value(made["vip"].clone()).unwrap()
}

/// What a client says last.
const BYE: [u8; 67] = [b'!'; 67];

/// A program in a container that says its name to everyone who connects, and then everything that it hears,
/// until that is [`BYE`].
struct Server {
    ends: Arc<AtomicBool>,
    thread: Option<JoinHandle<()>>,
}

impl Server {
    fn start(world: &World, (name, port): (&'static str, u16)) -> Self {
        let bind = || TcpListener::bind(("::", port));
        let listener = world.netns(name).run(bind).unwrap().unwrap();
        listener.set_nonblocking(true).unwrap();
        let ends = Arc::new(AtomicBool::new(false));
        let ended = Arc::clone(&ends);
        let thread = thread::spawn(move || {
            while !ended.load(Ordering::Relaxed) {
                match listener.accept() {
                    Ok((client, _)) => _ = thread::spawn(move || greet(client, name)),
                    Err(_) => thread::sleep(Duration::from_micros(200)),
                }
            }
        });
        Self { ends, thread: Some(thread) }
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        self.ends.store(true, Ordering::Relaxed);
        self.thread.take().map(JoinHandle::join);
    }
}

fn greet(mut client: TcpStream, name: &str) -> io::Result<()> {
    client.set_nonblocking(false)?;
    client.write_all(name.as_bytes())?;
    let mut bytes = [0; BYE.len()];
    while bytes != BYE {
        client.read_exact(&mut bytes)?;
        client.write_all(&bytes)?;
    }
    Ok(())
}

/// A connection to a service, and the name of whoever has it.
fn connect(client: &Netns, service: SocketAddr) -> io::Result<(TcpStream, char)> {
    let mut stream = client.run(|| TcpStream::connect_timeout(&service, PATIENCE)).unwrap()?;
    stream.set_read_timeout(Some(PATIENCE))?;
    let mut name = [0];
    stream.read_exact(&mut name)?;
    Ok((stream, name[0].into()))
}

/// One request after the other, by several clients.
struct Requests {
    shared: Arc<Counts>,
    threads: Vec<JoinHandle<()>>,
}

#[derive(Default)]
struct Counts {
    ends: AtomicBool,
    /// By backend.
    served: [AtomicU64; 2],
    failed: AtomicU64,
}

impl Requests {
    fn start(world: &World, service: SocketAddr) -> Self {
        let shared = Arc::new(Counts::default());
        let client = |_| {
            let netns = Netns::open(world.netns("client").path()).unwrap();
            let counts = Arc::clone(&shared);
            thread::spawn(move || {
                while !counts.ends.load(Ordering::Relaxed) {
                    match connect(&netns, service).and_then(request) {
                        Ok(name) => &counts.served[usize::from(name == 'b')],
                        Err(_) => &counts.failed,
                    }
                    .fetch_add(1, Ordering::Relaxed);
                }
            })
        };
        let threads = (0..CLIENTS).map(client).collect();
        Self { shared, threads }
    }

    fn served(&self) -> [u64; 2] {
        self.shared.served.each_ref().map(|count| count.load(Ordering::Relaxed))
    }

    /// Waits for so many more from a backend.
    fn wait(&self, backend: usize, more: u64) {
        let before = self.served()[backend];
        eventually("it serves", PATIENCE, || {
            (self.served()[backend] >= before + more).then_some(())
        });
    }

    /// Ends, and answers how many were served and how many were not.
    fn end(self) -> (u64, u64) {
        self.shared.ends.store(true, Ordering::Relaxed);
        self.threads.into_iter().for_each(|thread| thread.join().unwrap());
        let served = self.shared.served.iter().map(|count| count.load(Ordering::Relaxed)).sum();
        (served, self.shared.failed.load(Ordering::Relaxed))
    }
}

/// Two questions, and the end of the connection. The backend ends it first, so that the client's port is free again.
fn request((mut stream, name): (TcpStream, char)) -> io::Result<char> {
    ask(&mut stream, [67; BYE.len()])?;
    ask(&mut stream, BYE)?;
    if stream.read(&mut [0])? > 0 {
        return Err(ErrorKind::InvalidData.into());
    }
    Ok(name)
}

fn ask(stream: &mut TcpStream, question: [u8; BYE.len()]) -> io::Result<()> {
    stream.write_all(&question)?;
    let mut answer = [0; BYE.len()];
    stream.read_exact(&mut answer)?;
    if answer == question { Ok(()) } else { Err(ErrorKind::InvalidData.into()) }
}

/// What `show services` says of a backend at the first address.
fn shown(world: &World, backend: usize) -> Value {
    world.show("services")["services"][0]["backends"][backend].clone()
}

#[test]
fn draining_under_load_loses_no_request() {
    let world = world();
    let _servers = BACKENDS.map(|backend| Server::start(&world, backend));
    let vips = create(&world, &format!(" --drain {}s", DRAIN.as_secs()));
    assert_eq!(vips.len(), 2, "{vips:?}");
    let client = world.netns("client");
    // The backend that is named by an IPv4 address is none over IPv6.
    let (_, name) = connect(client, SocketAddr::new(vips[1], 80)).unwrap();
    assert_eq!(name, 'a');

    let at = SocketAddr::new(vips[0], 80);
    let requests = Requests::start(&world, at);
    let mut long = eventually("a connection to the first backend", PATIENCE, || {
        connect(client, at).ok().filter(|(_, name)| *name == 'a')
    });
    [0, 1].into_iter().for_each(|backend| requests.wait(backend, 67));
    // Before the command: the drain period starts before it returns.
    let began = Instant::now();
    service(&world, "drain frontend a");
    let mut talks = || ask(&mut long.0, [67; BYE.len()]).is_ok();
    assert!(talks(), "it keeps what it has");
    eventually("all others go to the second", PATIENCE, || {
        let before = requests.served()[0];
        requests.wait(1, 257);
        (requests.served()[0] == before).then_some(())
    });
    if began.elapsed() < DRAIN / 2 {
        assert!(talks(), "it still has it");
        let shown = shown(&world, 0);
        assert_eq!((&shown["state"], &shown["connections"]), (&json!("draining"), &json!(1)));
    }
    eventually("its time is over", PATIENCE, || (!talks()).then_some(()));
    assert!(began.elapsed() >= DRAIN, "only {:?}", began.elapsed());
    assert_eq!(shown(&world, 0)["state"], "drained");

    service(&world, "activate frontend a");
    requests.wait(0, 67);
    let (served, failed) = requests.end();
    assert!(served > 500 && failed == 0, "{failed} of {served} failed");
}

#[test]
fn a_backend_that_dies_is_noticed_and_one_that_comes_back_too() {
    let world = world();
    let [a, _b] = BACKENDS.map(|backend| Server::start(&world, backend));
    // They say one letter, which is no response, and nobody listens to UDP.
    for (check, expected) in [("tcp", "answered"), ("http", "no answer"), ("udp", "refused")] {
        let health = format!(" --health {check},interval=100ms,timeout=100ms,rise=2,fall=2");
        create(&world, &health);
        eventually(check, PATIENCE, || {
            (0..2).all(|backend| shown(&world, backend)["health"]["last"] == expected).then_some(())
        });
        eventually("it is believed", PATIENCE, || {
            let is_up = shown(&world, 0)["health"]["is_up"].clone();
            (is_up == json!(expected == "answered")).then_some(())
        });
        service(&world, "rm frontend");
    }

    let vips = create(&world, " --health tcp,interval=100ms,timeout=100ms,rise=2,fall=2");
    let requests = Requests::start(&world, SocketAddr::new(vips[0], 80));
    [0, 1].into_iter().for_each(|backend| requests.wait(backend, 67));
    drop(a);
    eventually("it is down", PATIENCE, || {
        let health = shown(&world, 0)["health"].clone();
        (health == json!({ "is_up": false, "last": "refused" })).then_some(())
    });
    let failed = || requests.shared.failed.load(Ordering::Relaxed);
    let before = eventually("those that were under way end", PATIENCE, || {
        let before = failed();
        requests.wait(1, 67);
        (failed() == before).then_some(before)
    });
    requests.wait(1, 257);
    assert_eq!(failed(), before, "all go to the other one");
    let _a = Server::start(&world, BACKENDS[0]);
    requests.wait(0, 67);
    assert_eq!(requests.end().1, before);
}

#[test]
fn a_service_is_there_again_after_a_crash() {
    let mut world = world();
    let _servers = BACKENDS.map(|backend| Server::start(&world, backend));
    let vips = create(&world, "");
    service(&world, "update frontend --backend-add b,weight=0");
    service(&world, "drain frontend a");
    let before = service(&world, "inspect frontend");
    eventually("a second passes", PATIENCE, || {
        shown(&world, 0)["draining_for"].as_u64().filter(|seconds| *seconds > 0)
    });
    for end in [End::Killed, End::Stopped] {
        world.restart(end);
        world.wait_until_running();
        assert_eq!(service(&world, "inspect frontend"), before);
        assert!(shown(&world, 0)["draining_for"].as_u64().unwrap() > 0, "it began before");
        let (_, name) = connect(world.netns("client"), SocketAddr::new(vips[0], 80)).unwrap();
        assert_eq!(name, 'b');
    }
    service(&world, "rm frontend");
    let refused = connect(world.netns("client"), SocketAddr::new(vips[0], 80)).unwrap_err();
    assert_ne!(refused.kind(), ErrorKind::ConnectionRefused, "nobody has the address");
}
