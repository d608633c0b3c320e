//! Tests of hosts whose address or protocol version changes.

use std::net::{Ipv4Addr, TcpListener};
use std::sync::Arc;

use base::tls::TlsEndpoint;
use tokio::runtime::Builder;

use super::*;
use crate::node::credentials::NodeCredentials;
use crate::node::lifecycle::certified;
use crate::pki::certificate::der;
use crate::pki::verifiers::CaVerifier;
use crate::rpc::client::RpcClient;
use crate::rpc::paths::NODE_INFO_PATH;
use crate::rpc::transport::PROTOCOL;
use crate::state::members::Member;
use crate::state::version::VERSION;

/// Different ports where `localhost` leads, which nobody has.
fn ports<const N: usize>() -> [u16; N] {
    let all = [(); N].map(|()| TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).unwrap());
    all.map(|listener| listener.local_addr().unwrap().port())
}

fn by_name(port: u16) -> Seed {
    Seed::Name("localhost".to_owned(), port)
}

/// Where `localhost` leads, at a port.
fn there(host: &Host, port: u16) -> NodeInfo {
    let address = SocketAddr::from((Ipv4Addr::LOCALHOST, port));
    NodeInfo { listen: address, address, ..host.own(9) }
}

fn at(host: u64, address: SocketAddr) -> impl Fn(&View) -> bool {
    move |view| view.members.get(&HostId(host)).is_some_and(|member| member.address == address)
}

#[test]
fn a_host_joins_by_a_managers_name() {
    let [first, mut second] = [1, 2].map(Host::start);
    let [port] = ports();
    first.order(AdminCommand::Found(there(&first, port))).unwrap();
    let token = first.token(Role::Worker);
    let join = |seeds| second.order(AdminCommand::Join(second.own(9), token.clone(), seeds));
    let nowhere = join(vec![Seed::Name("nowhere.invalid".to_owned(), port)]).unwrap_err();
    assert!(matches!(nowhere, Error::Nowhere(_)), "{nowhere}");
    assert!(nowhere.to_string().contains("nowhere.invalid"), "{nowhere}");
    join(vec![by_name(port)]).unwrap();
    second.sees("both", |view| view.members.len() == 2);
}

#[test]
fn a_host_that_has_moved_stays_a_member() {
    let [mut first, mut second] = [1, 2].map(Host::start);
    first.thread.tell(own(&[5000], Vec::new()));
    second.thread.tell(own(&[5000], records(5000, 1)));
    first.found(10);
    second.join(10, first.token(Role::Worker), &first).unwrap();
    first.waits("its records", |host| host.records.get(&HostId(2)) == Some(&records(5000, 1)));
    let moved = NodeInfo { name: "renamed".to_owned(), ..second.own(11) };
    let (underlay, address) = (moved.underlay.clone(), moved.address);
    second.thread.introduce(moved, Vec::new());
    for host in [&mut first, &mut second] {
        host.sees("where it is now", at(2, address));
        let member = &host.known.members[&HostId(2)];
        assert_eq!((&member.underlay, &*member.name), (&underlay, "host-2"));
    }
    second.thread.tell(own(&[5000], records(5000, 2)));
    first.waits("what it says there", |host| {
        host.records.get(&HostId(2)) == Some(&records(5000, 2))
    });
    // Where another host is, it can't be.
    let taken = NodeInfo { underlay: first.own(10).underlay, ..second.own(12) };
    let elsewhere = second.own(13);
    second.thread.introduce(taken, Vec::new());
    second.thread.introduce(elsewhere.clone(), Vec::new());
    first.sees("where it is in the end", at(2, elsewhere.address));
}

#[test]
fn managers_that_have_all_moved_are_found_by_name() {
    let mut all = [1, 2, 3, 4].map(Host::start);
    let [first, others @ ..] = &all;
    first.found(14);
    let (manager, worker) = (first.token(Role::Manager), first.token(Role::Worker));
    for host in others {
        let token = if host.number == 4 { &worker } else { &manager };
        host.join(14, token.clone(), first).unwrap();
    }
    all.iter_mut().for_each(|host| host.sees("three managers", decide(&[1, 2, 3])));
    let ports = ports::<3>();
    let seeds: Vec<_> = ports.into_iter().map(by_name).collect();
    let [first, second, third, away] = all;
    // One host knows nothing of it.
    let Host { directory, thread, .. } = away;
    drop(thread);
    let moved = Instant::now();
    let mut managers = [first, second, third].map(Host::restart);
    for (host, port) in managers.iter().zip(ports) {
        host.thread.introduce(there(host, port), seeds.clone());
    }
    for host in &mut managers {
        for (number, port) in (1..).zip(ports) {
            host.sees("where all are", at(number, (Ipv4Addr::LOCALHOST, port).into()));
        }
    }
    println!("figure: managers that have all moved agree on it after {:.2?}", moved.elapsed());
    let (back, mut away) = (Instant::now(), Host::on(4, directory));
    away.thread.introduce(away.own(14), seeds);
    away.sees("where managers are", at(1, (Ipv4Addr::LOCALHOST, ports[0]).into()));
    println!("figure: a host that was away finds them after {:.2?}", back.elapsed());
    away.ask(create("web")).unwrap();
}

#[test]
fn a_host_says_which_version_it_has_become() {
    let [mut first, second] = [1, 2].map(Host::start);
    first.found(15);
    second.join(15, first.token(Role::Worker), &first).unwrap();
    first.sees("both", |view| view.members.len() == 2);
    let speaks = |version| move |view: &View| view.members[&HostId(2)].version == version;
    let Host { directory, thread, .. } = second;
    drop(thread);
    let newer = Member { version: VERSION + 1, ..first.known.members[&HostId(2)].clone() };
    say(directory.path(), first.own(15).address, &newer);
    first.sees("a newer heddle", speaks(VERSION + 1));
    let second = Host::on(2, directory);
    second.thread.introduce(second.own(15), Vec::new());
    first.sees("the one before", speaks(VERSION));
}

/// Tells a manager what a host is by now, which has its state in a directory.
fn say(directory: &std::path::Path, manager: SocketAddr, own: &Member) {
    let identity = Identity::open(directory).unwrap();
    let admission = NodeCredentials::load(directory).unwrap().unwrap().admission;
    let side = TlsEndpoint::new(certified(&admission, &identity).unwrap(), PROTOCOL);
    let trusted = CaVerifier { trust: der(&admission.authority).unwrap().into(), host: None };
    let client = side.client(Arc::new(trusted)).unwrap();
    let runtime = Builder::new_current_thread().enable_all().build().unwrap();
    LocalSet::new().block_on(&runtime, async {
        let told: HostId = RpcClient::new(manager, client).ask(NODE_INFO_PATH, own).await.unwrap();
        assert_eq!(told, HostId(2));
    });
}
