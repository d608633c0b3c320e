//! Tests with two real key exchange threads on loopback addresses. The tests play their data
//! planes.

use std::collections::BTreeMap;
use std::io::ErrorKind;

use config::KeyPolicy;
use dataplane::aead::Cipher;
use dataplane::ids::{PortId, Spi};
use pipelines::tables::fdb::PortGeneration;
use tokio::time::Instant;

use super::super::{Direction, Sa};
use super::*;

/// Long enough for a machine that does something else.
const DEADLINE: Duration = Duration::from_secs(30);
const PEER: PeerId = PeerId { port: PortId(7), generation: PortGeneration::FIRST };
const WORKERS: [u8; 2] = [2, 3];

/// A host: its thread, and what its data plane has been told.
struct Site {
    identity: Identity,
    workers: u8,
    address: IpAddr,
    thread: Thread,
    batches: UnboundedReceiver<Batch>,
    inbound: HashMap<Spi, Vec<u8>>,
    outbound: BTreeMap<u8, (Spi, Vec<u8>)>,
}

/// Two hosts, and every key that either has sent by.
struct Lab {
    sites: [Site; 2],
    used: HashSet<Vec<u8>>,
}

/// An address that no other test and no other run of the tests has.
fn address(test: u8, host: u8) -> IpAddr {
    let run = u8::try_from(std::process::id() % 250).unwrap();
    IpAddr::from([127, 1 + run, test, host])
}

impl Site {
    fn new(identity: Identity, workers: u8, address: IpAddr) -> Self {
        let (thread, batches) = Thread::start(&identity, workers, Saved::default()).unwrap();
        let (inbound, outbound) = Default::default();
        Self { identity, workers, address, thread, batches, inbound, outbound }
    }

    fn peer(&self) -> Peer {
        Peer { id: PEER, address: self.address, fingerprint: self.identity.fingerprint() }
    }

    fn follow(&self, peer: Peer, time: Duration) {
        self.follow_by(peer, KeyPolicy { time, ..KeyPolicy::default() });
    }

    /// Wants keys of another kind, for which it does not wait.
    fn change_cipher(&self, peer: Peer) {
        self.follow_by(peer, KeyPolicy { cipher: Cipher::Aes256Gcm, ..KeyPolicy::default() });
    }

    fn follow_by(&self, peer: Peer, policy: KeyPolicy) {
        let (address, hosts, peers) = (Some(self.address), vec![peer.address], vec![peer]);
        self.thread.follow(KeyingSpec { address, hosts, peers, policy, ..KeyingSpec::default() });
    }

    /// Waits until the peer can't be agreed with for this reason.
    async fn failure(&self, expected: KeyExchangeError) {
        let mut found = None;
        let wait = async {
            while found != Some(expected.clone()) {
                found = self.thread.status().first().and_then(|status| status.failure.clone());
                sleep(Duration::from_millis(5)).await;
            }
        };
        let waited = timeout(DEADLINE, wait).await;
        assert!(waited.is_ok(), "{found:?} is not {expected:?}");
    }
}

impl Lab {
    /// Two hosts that know each other and want new keys so often.
    fn new(test: u8, time: Duration) -> Self {
        let site = |host: u8, workers| {
            let directory = tempfile::tempdir().unwrap();
            let identity = Identity::open(directory.path()).unwrap();
            Site::new(identity, workers, address(test, host))
        };
        let lab = Self { sites: [site(1, WORKERS[0]), site(2, WORKERS[1])], used: HashSet::new() };
        lab.follow(time);
        lab
    }

    fn follow(&self, time: Duration) {
        let [one, other] = &self.sites;
        one.follow(other.peer(), time);
        other.follow(one.peer(), time);
    }

    /// Does what both hosts are told, until something is true.
    async fn work(&mut self, done: impl Fn(&Self) -> bool) {
        let work = async {
            while !done(self) {
                let [one, other] = &mut self.sites;
                let (host, batch) = tokio::select! {
                    batch = one.batches.recv() => (0, batch),
                    batch = other.batches.recv() => (1, batch),
                };
                let batch = batch.expect("the thread goes on");
                batch.commands.iter().for_each(|command| self.command(host, command));
                batch.published();
            }
        };
        assert!(timeout(DEADLINE, work).await.is_ok(), "it takes too long");
    }

    fn command(&mut self, host: usize, command: &Command) {
        let [one, other] = &mut self.sites;
        let (own, theirs) = if host == 0 { (one, other) } else { (other, one) };
        let bytes = |sa: &Sa| [sa.material.key(), &sa.material.salt()].concat();
        match command {
            Command::InstallInbound(sa) => {
                assert_eq!(own.inbound.insert(sa.spi, bytes(sa)), None);
            }
            Command::InstallOutbound(sa) => {
                let material = bytes(sa);
                assert_eq!(theirs.inbound.get(&sa.spi), Some(&material), "it is received by");
                assert!(self.used.insert(material.clone()), "a key came again");
                own.outbound.insert(sa.worker.0, (sa.spi, material));
            }
            Command::Remove { direction: Direction::Inbound, spi, .. } => {
                let removed = own.inbound.remove(spi);
                let mut sends = theirs.outbound.values().map(|(_, material)| Some(material));
                assert!(sends.all(|used| used != removed.as_ref()), "it is still sent by");
            }
            Command::Remove { direction: Direction::Outbound, worker, .. } => {
                own.outbound.remove(&worker.0);
            }
        }
    }

    /// Whether both hosts send with all workers by what the other one receives.
    fn agree(&self) -> bool {
        let [one, other] = &self.sites;
        [(one, other), (other, one)].iter().all(|(from, to)| {
            let mut sent = from.outbound.values();
            from.outbound.len() == usize::from(from.workers)
                && sent.all(|(spi, material)| to.inbound.get(spi) == Some(material))
        })
    }

    /// The host's process ends, and another one begins.
    fn restart(&mut self, host: usize, time: Duration) {
        let Site { identity, workers, address, .. } = &self.sites[host];
        let (identity, workers, address) = (identity.clone(), *workers, *address);
        // The port is free once the old thread is gone.
        self.sites[host] = Site::new(identity, workers, address);
        self.follow(time);
    }
}

#[tokio::test]
async fn two_hosts_rotate_their_keys_and_survive_restarts() {
    let time = Duration::from_millis(300);
    let mut lab = Lab::new(1, time);
    lab.work(Lab::agree).await;
    let epochs = |lab: &Lab| lab.used.len() / usize::from(WORKERS[0] + WORKERS[1]);
    lab.work(|lab| lab.agree() && epochs(lab) >= 7).await;
    for host in [0, 1] {
        let before = epochs(&lab);
        lab.restart(host, time);
        assert!(!lab.agree());
        lab.work(|lab| lab.agree() && epochs(lab) >= before + 3).await;
    }
    let inbound = lab.sites[0].inbound.len();
    assert!(inbound <= 5 * usize::from(WORKERS[1]), "{inbound} inbound SAs are left");
}

/// With keys that last for hours: nobody waits for a timer.
#[tokio::test]
async fn keys_come_on_demand_and_go_with_it() {
    let mut lab = Lab::new(2, Duration::from_secs(3600));
    lab.work(Lab::agree).await;
    let status = lab.sites[0].thread.status();
    let sending = status[0].sending.as_ref().unwrap();
    assert_eq!(sending.spis[0], lab.sites[0].outbound[&0].0);
    assert_eq!((status[0].peer, status[0].failure.clone()), (PEER, None));
    lab.sites[1].change_cipher(lab.sites[0].peer());
    let before = lab.used.len();
    lab.work(|lab| lab.agree() && lab.used.len() >= before + 5).await;
    lab.sites.iter().for_each(|site| site.thread.follow(KeyingSpec::default()));
    let left =
        |lab: &Lab| lab.sites.iter().any(|s| !s.inbound.is_empty() || !s.outbound.is_empty());
    // What one host no longer sends by, the other one may remove before it.
    lab.sites.iter_mut().for_each(|site| site.outbound.clear());
    lab.work(|lab| !left(lab)).await;
}

#[tokio::test]
async fn a_wrong_fingerprint_is_named_on_both_hosts() {
    let lab = Lab::new(3, Duration::from_secs(3600));
    let [one, other] = &lab.sites;
    let wrong = Peer { fingerprint: Fingerprint([7; 32]), ..other.peer() };
    one.follow(wrong, Duration::from_secs(3600));
    one.failure(KeyExchangeError::Stranger(other.identity.fingerprint())).await;
    other.failure(KeyExchangeError::Refused).await;
    assert_eq!(one.thread.status()[0].sending, None);
    one.follow(other.peer(), Duration::from_secs(3600));
    let mut lab = lab;
    lab.work(Lab::agree).await;
}

#[tokio::test]
async fn nobody_at_the_address_is_told() {
    let lab = Lab::new(4, Duration::from_secs(3600));
    let [one, other] = &lab.sites;
    one.follow(Peer { address: address(4, 3), ..other.peer() }, Duration::from_secs(3600));
    one.failure(KeyExchangeError::Unreachable(ErrorKind::ConnectionRefused)).await;
}

#[tokio::test]
async fn a_peer_that_does_not_know_this_hosts_address_refuses_the_exchange() {
    let lab = Lab::new(67, Duration::from_secs(3600));
    let [one, other] = &lab.sites;
    other.follow(Peer { address: address(67, 3), ..one.peer() }, Duration::from_secs(3600));
    one.failure(KeyExchangeError::Refused).await;
}

#[tokio::test]
async fn a_connection_that_breaks_during_the_handshake_is_not_a_refusal() {
    let lab = Lab::new(6, Duration::from_secs(3600));
    let [one, other] = &lab.sites;
    let listener = listener(SocketAddr::new(address(6, 3), KEY_EXCHANGE_PORT)).unwrap();
    one.follow(Peer { address: address(6, 3), ..other.peer() }, Duration::from_secs(3600));
    drop(listener.accept().await.unwrap());
    one.failure(KeyExchangeError::Broken).await;
}

/// The time after which the other host ends a connection on which nothing is said.
async fn let_go(mut stream: TcpStream) -> Duration {
    let begun = Instant::now();
    match timeout(DEADLINE, stream.read_to_end(&mut Vec::new())).await.expect("it ends") {
        Ok(length) if length <= tls::REFUSAL_ALERT.len() => {}
        Err(error) if error.kind() == ErrorKind::ConnectionReset => {}
        other => panic!("{other:?}"),
    }
    begun.elapsed()
}

#[tokio::test]
async fn strangers_who_only_connect_cost_little() {
    let mut lab = Lab::new(5, Duration::from_secs(3600));
    lab.work(Lab::agree).await;
    let to = SocketAddr::new(lab.sites[0].address, KEY_EXCHANGE_PORT);
    // From where no peer is: turned away at once, however many.
    for _ in 0..257 {
        let stream = dial(Some(address(5, 99)), to).await.expect("the port is open");
        assert!(let_go(stream).await < HANDSHAKE_TIMEOUT / 2);
    }
    // From a peer's address: a few are waited for, and not for long.
    let begun = Instant::now();
    let mut streams = Vec::new();
    for _ in 0..67 {
        streams.push(dial(Some(lab.sites[1].address), to).await.expect("the port is open"));
    }
    let mut waited = 0;
    for stream in streams {
        waited += usize::from(let_go(stream).await > HANDSHAKE_TIMEOUT / 2);
    }
    assert!((1..=MAX_HANDSHAKES_PER_ADDRESS).contains(&waited), "{waited} were waited for");
    assert!(begun.elapsed() < 2 * HANDSHAKE_TIMEOUT);
    lab.sites[1].change_cipher(lab.sites[0].peer());
    let before = lab.used.len();
    lab.work(|lab| lab.agree() && lab.used.len() >= before + 5).await;
}
