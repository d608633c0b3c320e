//! Tests with two real key exchange threads on loopback addresses. The tests simulate the hosts'
//! data planes.

use std::io::ErrorKind;

use config::{Fingerprint, KeyPolicy};
use dataplane::aead::Cipher;
use tokio::time::Instant;

use super::*;
use crate::Direction;
use crate::testing::{HOUR, Key, PEER, SaTable, WORKERS, new_identity};

/// The timeout of each test step, long enough for a busy machine.
const TEST_TIMEOUT: Duration = Duration::from_secs(30);

/// A host's key exchange thread, and the SAs that it has installed.
struct TestHost {
    identity: Identity,
    address: IpAddr,
    thread: Thread,
    batches: UnboundedReceiver<Batch>,
    sas: SaTable,
}

/// Two hosts, and every outbound key that either has installed.
struct HostPair {
    hosts: [TestHost; 2],
    used_keys: HashSet<Key>,
    /// Suspends the check that no SA in use is removed: during teardown, either host may remove its
    /// SAs first.
    is_tearing_down: bool,
}

/// A loopback address that is unique to this test and process.
fn loopback(test: u8, host: u8) -> IpAddr {
    let pid_octet = u8::try_from(std::process::id() % 250).unwrap();
    IpAddr::from([127, 1 + pid_octet, test, host])
}

impl TestHost {
    fn new(identity: Identity, workers: u8, address: IpAddr) -> Self {
        let (thread, batches) = Thread::start(&identity, workers, Saved::default()).unwrap();
        Self { identity, address, thread, batches, sas: SaTable::default() }
    }

    fn peer(&self) -> Peer {
        Peer { id: PEER, address: self.address, fingerprint: self.identity.fingerprint() }
    }

    fn set_peer(&self, peer: Peer, time: Duration) {
        self.configure(peer, KeyPolicy { time, ..KeyPolicy::default() });
    }

    fn configure(&self, peer: Peer, policy: KeyPolicy) {
        let (address, hosts, peers) = (Some(self.address), vec![peer.address], vec![peer]);
        self.thread.follow(KeyingSpec { address, hosts, peers, policy, ..KeyingSpec::default() });
    }

    /// The status of the only peer. [`Thread::status`] would return none if the thread is not
    /// scheduled for a second.
    fn peer_status(&self) -> Status {
        self.thread.query(Request::Status).recv_timeout(TEST_TIMEOUT).unwrap().remove(0)
    }

    async fn wait_for_failure(&self, expected: KeyExchangeError) {
        let mut failure = None;
        let poll_status = async {
            while failure != Some(expected.clone()) {
                failure = self.thread.status().first().and_then(|status| status.failure.clone());
                sleep(Duration::from_millis(5)).await;
            }
        };
        let result = timeout(TEST_TIMEOUT, poll_status).await;
        assert!(result.is_ok(), "{failure:?} is not {expected:?}");
    }
}

impl HostPair {
    /// Two peers with `time` as their rekeying interval.
    fn new(test: u8, time: Duration) -> Self {
        let hosts = [0, 1].map(|host: u8| {
            TestHost::new(new_identity(), WORKERS[usize::from(host)], loopback(test, host + 1))
        });
        let pair = Self { hosts, used_keys: HashSet::new(), is_tearing_down: false };
        pair.set_peers(time);
        pair
    }

    fn set_peers(&self, time: Duration) {
        let [host_a, host_b] = &self.hosts;
        host_a.set_peer(host_b.peer(), time);
        host_b.set_peer(host_a.peer(), time);
    }

    async fn run_until(&mut self, is_done: impl Fn(&Self) -> bool) {
        let apply_loop = async {
            while !is_done(self) {
                let [host_a, host_b] = &mut self.hosts;
                let (host, batch) = tokio::select! {
                    batch = host_a.batches.recv() => (0, batch),
                    batch = host_b.batches.recv() => (1, batch),
                };
                self.apply_batch(host, batch.expect("the thread is running"));
            }
        };
        assert!(timeout(TEST_TIMEOUT, apply_loop).await.is_ok(), "it takes too long");
    }

    /// Applies a batch, and checks that every outbound SA has its inbound SA while both are in use.
    fn apply_batch(&mut self, host: usize, batch: Batch) {
        for command in &batch.commands {
            match command {
                Command::InstallOutbound(sa) => {
                    let inbound_key = self.hosts[1 - host].sas.inbound.get(&sa.spi);
                    assert_eq!(inbound_key.map(Key::as_ref), Some(sa.material.bytes()));
                }
                Command::Remove { direction: Direction::Inbound, spi, .. }
                    if !self.is_tearing_down =>
                {
                    let key = self.hosts[host].sas.inbound[spi].clone();
                    self.assert_not_sending_with(1 - host, &key);
                }
                _ => {}
            }
            self.hosts[host].sas.apply(command, &mut self.used_keys);
        }
        batch.published();
    }

    /// A host reports that an outbound SA has expired without waiting for the data plane, so the
    /// removal may still be in its queue. A replacement must not be: the host reports that only
    /// after it has been applied.
    fn assert_not_sending_with(&mut self, host: usize, key: &Key) {
        let is_replacement = |command: &Command| matches!(command, Command::InstallOutbound(_));
        while self.hosts[host].sas.outbound.values().any(|sa| sa.1 == *key) {
            let batch = self.hosts[host].batches.try_recv().expect("the peer still uses the SA");
            assert!(!batch.commands.iter().any(is_replacement), "the peer still uses the SA");
            self.apply_batch(host, batch);
        }
    }

    fn sas_match(&self) -> bool {
        SaTable::are_matching(self.hosts.each_ref().map(|host| &host.sas))
    }

    /// Changes the second host's cipher, which triggers immediate rekeying, and waits for the new
    /// SAs.
    async fn rekey(&mut self) {
        let policy = KeyPolicy { cipher: Cipher::Aes256Gcm, ..KeyPolicy::default() };
        self.hosts[1].configure(self.hosts[0].peer(), policy);
        let old_count = self.used_keys.len();
        self.run_until(|pair| pair.sas_match() && pair.used_keys.len() >= old_count + 5).await;
    }

    fn restart(&mut self, host: usize, time: Duration) {
        let TestHost { identity, address, .. } = &self.hosts[host];
        // The new thread binds the port once the old one has exited.
        self.hosts[host] = TestHost::new(identity.clone(), WORKERS[host], *address);
        self.set_peers(time);
    }
}

#[tokio::test]
async fn an_exchange_completes_while_a_starting_host_applies_no_batch() {
    let [mut starting, mut peer] = [0, 1].map(|host: u8| {
        TestHost::new(new_identity(), WORKERS[usize::from(host)], loopback(67, host + 1))
    });
    starting.thread.skip_confirmations();
    starting.set_peer(peer.peer(), HOUR);
    peer.set_peer(starting.peer(), HOUR);
    let mut used_keys = HashSet::new();
    let exchange = async {
        while peer.sas.outbound.is_empty() || starting.peer_status().sending.is_none() {
            while let Ok(batch) = peer.batches.try_recv() {
                batch.commands.iter().for_each(|command| peer.sas.apply(command, &mut used_keys));
                batch.published();
            }
            sleep(Duration::from_millis(5)).await;
        }
    };
    timeout(TEST_TIMEOUT, exchange).await.unwrap();
    starting.thread.require_confirmations();
    while let Ok(batch) = starting.batches.try_recv() {
        batch.commands.iter().for_each(|command| starting.sas.apply(command, &mut used_keys));
    }
    assert!(SaTable::are_matching([&starting.sas, &peer.sas]));
}

#[tokio::test]
async fn two_hosts_rotate_their_keys_and_survive_restarts() {
    let rekey_interval = Duration::from_millis(300);
    let mut pair = HostPair::new(1, rekey_interval);
    pair.run_until(HostPair::sas_match).await;
    let count_epochs =
        |pair: &HostPair| pair.used_keys.len() / usize::from(WORKERS[0] + WORKERS[1]);
    pair.run_until(|pair| pair.sas_match() && count_epochs(pair) >= 7).await;
    for host in [0, 1] {
        let old_count = count_epochs(&pair);
        pair.restart(host, rekey_interval);
        assert!(!pair.sas_match());
        pair.run_until(|pair| pair.sas_match() && count_epochs(pair) >= old_count + 3).await;
    }
    let inbound = pair.hosts[0].sas.inbound.len();
    assert!(inbound <= 5 * usize::from(WORKERS[1]), "{inbound} inbound SAs are left");
}

/// The SA lifetime is hours, so only the configuration changes trigger key exchanges here.
#[tokio::test]
async fn sas_are_negotiated_when_a_peer_is_added_and_deleted_when_it_is_removed() {
    let mut pair = HostPair::new(2, HOUR);
    pair.run_until(HostPair::sas_match).await;
    let status = pair.hosts[0].peer_status();
    let sending = status.sending.as_ref().unwrap();
    assert_eq!(sending.spis[0], pair.hosts[0].sas.outbound[&0].0);
    assert_eq!((status.peer, status.failure), (PEER, None));
    pair.rekey().await;
    pair.hosts.iter().for_each(|node| node.thread.follow(KeyingSpec::default()));
    pair.is_tearing_down = true;
    let has_no_sas = |host: &TestHost| host.sas.inbound.is_empty() && host.sas.outbound.is_empty();
    pair.run_until(|pair| pair.hosts.iter().all(has_no_sas)).await;
}

#[tokio::test]
async fn wrong_fingerprint_is_reported_on_both_hosts() {
    let mut pair = HostPair::new(3, HOUR);
    let [host_a, host_b] = &pair.hosts;
    let wrong_peer = Peer { fingerprint: Fingerprint([7; 32]), ..host_b.peer() };
    host_a.set_peer(wrong_peer, HOUR);
    host_a.wait_for_failure(KeyExchangeError::Stranger(host_b.identity.fingerprint())).await;
    host_b.wait_for_failure(KeyExchangeError::Refused).await;
    assert_eq!(host_a.peer_status().sending, None);
    host_a.set_peer(host_b.peer(), HOUR);
    pair.run_until(HostPair::sas_match).await;
}

#[tokio::test]
async fn closed_port_is_reported_as_unreachable() {
    let pair = HostPair::new(4, HOUR);
    let [host_a, host_b] = &pair.hosts;
    host_a.set_peer(Peer { address: loopback(4, 3), ..host_b.peer() }, HOUR);
    host_a.wait_for_failure(KeyExchangeError::Unreachable(ErrorKind::ConnectionRefused)).await;
}

#[tokio::test]
async fn a_peer_that_does_not_know_this_hosts_address_refuses_the_exchange() {
    let pair = HostPair::new(67, HOUR);
    let [host_a, host_b] = &pair.hosts;
    host_b.set_peer(Peer { address: loopback(67, 3), ..host_a.peer() }, HOUR);
    host_a.wait_for_failure(KeyExchangeError::Refused).await;
}

/// Another peer may connect from any address, so the handshake is allowed.
#[tokio::test]
async fn only_a_peer_without_an_address_may_connect_from_an_unknown_one() {
    let pair = HostPair::new(68, HOUR);
    let [host_a, host_b] = &pair.hosts;
    let id = PeerId { port: dataplane::ids::PortId(PEER.port.0 + 1), ..PEER };
    let anywhere = Peer { id, address: [0; 4].into(), fingerprint: config::Fingerprint([7; 32]) };
    let peers = vec![Peer { address: loopback(68, 3), ..host_a.peer() }, anywhere];
    let spec = KeyingSpec { address: Some(host_b.address), peers, ..KeyingSpec::default() };
    host_b.thread.configure(KeyingConfig::new(spec, |peer| {
        if *peer == anywhere { Reachability::AnyAddress } else { Reachability::Unknown }
    }));
    host_a.wait_for_failure(KeyExchangeError::Broken).await;
    assert_eq!(host_b.peer_status().sending, None);
}

#[tokio::test]
async fn connection_closed_during_the_handshake_is_reported_as_lost_and_not_as_refused() {
    let pair = HostPair::new(6, HOUR);
    let [host_a, host_b] = &pair.hosts;
    let listener = bind_listener(SocketAddr::new(loopback(6, 3), KEY_EXCHANGE_PORT)).unwrap();
    host_a.set_peer(Peer { address: loopback(6, 3), ..host_b.peer() }, HOUR);
    drop(listener.accept().await.unwrap());
    host_a.wait_for_failure(KeyExchangeError::Broken).await;
}

/// Waits until the server closes a connection. Returns what it has sent.
async fn read_until_closed(mut stream: TcpStream) -> Vec<u8> {
    let mut bytes = Vec::new();
    let result = timeout(TEST_TIMEOUT, stream.read_to_end(&mut bytes)).await;
    if let Err(error) = result.expect("the connection is closed") {
        assert_eq!(error.kind(), ErrorKind::ConnectionReset);
    }
    bytes
}

#[tokio::test]
async fn idle_unauthenticated_connections_are_limited_and_time_out() {
    let mut pair = HostPair::new(5, HOUR);
    pair.run_until(HostPair::sas_match).await;
    let to = SocketAddr::new(pair.hosts[0].address, KEY_EXCHANGE_PORT);
    // Connections from an unknown address get no handshake. A timeout would send no alert.
    for _ in 0..257 {
        let stream = connect_from(Some(loopback(5, 99)), to).await.expect("the port is open");
        assert_eq!(read_until_closed(stream).await, tls::REFUSAL_ALERT);
    }
    // Each further connection from a peer's address closes the oldest one. Only a round that ends
    // before the handshake timeout shows that.
    let deadline = Instant::now() + TEST_TIMEOUT;
    loop {
        assert!(Instant::now() < deadline, "connections above the limit stay open");
        let started = Instant::now();
        let mut streams = Vec::new();
        for _ in 0..67 {
            streams.push(connect_from(Some(pair.hosts[1].address), to).await.unwrap());
        }
        let newest = streams.split_off(streams.len() - MAX_HANDSHAKES_PER_ADDRESS);
        for stream in streams {
            assert_eq!(read_until_closed(stream).await, b"");
        }
        let has_evicted = started.elapsed() < HANDSHAKE_TIMEOUT;
        for stream in newest {
            assert_eq!(read_until_closed(stream).await, b"");
            assert!(started.elapsed() >= HANDSHAKE_TIMEOUT, "it was closed before the timeout");
        }
        if has_evicted {
            break;
        }
    }
    pair.rekey().await;
}
