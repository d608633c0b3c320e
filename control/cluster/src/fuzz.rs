//! Fuzz entry points for gossip and RPC messages, as sent by a host that has the cluster's keys or
//! a valid certificate.

use std::cell::LazyCell;
use std::collections::BTreeSet;
use std::time::Duration;

use base::clock::since_epoch;
use base::secret_string::SecretString;
use openraft::raft::{
    AppendEntriesRequest, AppendEntriesResponse, SnapshotResponse, VoteRequest, VoteResponse,
};
use rcgen::{CertificateParams, KeyPair, PKCS_ECDSA_P256_SHA256};
use rustls::crypto::aws_lc_rs::sign::any_supported_type;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::sign::CertifiedKey;
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::value::RawValue;

use super::HostId;
use super::gossip::{Detector, MAX_MESSAGE_BYTES};
use super::records::{Item, LocalRecords, Records};
use super::state::{Command, RaftOperation, Reply, Request, Session, State};
use crate::Role;
use crate::ipam::allocator::{AllocRequest, Usage};
use crate::node::rpc_handler::{Admission, JoinRequest, validate_member};
use crate::pki::certificate::{Authority, Error, HostClaims, der};
use crate::raft::transport::SnapshotMessage;
use crate::raft::types::RaftTypes;
use crate::raft::view::{Revision, View};
use crate::records::replica::{ReplicaStore, SyncResponse};
use crate::records::signed_set::RecordSigner;
use crate::rpc::transport::ErrorResponse;
use crate::state::gossip_keys::{GossipCipher, GossipKeyring};

/// Hosts of the cluster, of which the first one hears it all.
const HOSTS: u64 = 5;
/// Since when that one is there: most messages are for one start of a host.
const START: u64 = 7;
/// More than a host ever answers to one message, with what is due at that time.
const ANSWERS: usize = 64;

/// Takes messages, each with a time before it and its length: an octet of tens of milliseconds, and two octets. Makes sure
/// that nobody is told of who does not belong to the cluster, and nobody too much.
///
/// # Panics
/// If somebody is.
pub fn hear(mut script: &[u8]) {
    let hosts: BTreeSet<_> = (1..=HOSTS).map(HostId).collect();
    let mut now = Duration::ZERO;
    let mut detector = Detector::new(HostId(1), START, now);
    detector.know(&hosts, now);
    let mut ring = GossipKeyring::default();
    ring.turn(SecretString::random::<32>(), now);
    let seals = GossipCipher::new(&ring);
    while let Some((&[time, high, low], rest)) = script.split_first_chunk() {
        let length = usize::from(u16::from_be_bytes([high, low])).min(rest.len());
        let (message, rest) = rest.split_at(length);
        script = rest;
        now += Duration::from_millis(10) * u32::from(time);
        assert_eq!(seals.open(&mut message.to_vec()), None, "nobody has sealed it");
        let _ = detector.hear(message, now);
        detector.pass(now);
        assert!(detector.due() > now);
        let sent = detector.sent();
        assert!(sent.len() <= ANSWERS, "{} answers", sent.len());
        for (to, message) in sent {
            assert!(hosts.contains(&to) && message.len() <= MAX_MESSAGE_BYTES);
        }
        for change in detector.changes() {
            assert!(hosts.contains(&change.host));
        }
    }
}

/// Takes what members ask managers for, what hosts say of themselves, and all else that is said by TLS, a line of JSON each. Makes sure that managers
/// go on with what they can write down and read again.
///
/// # Panics
/// If they don't.
pub fn serve(script: &str) {
    let (mut state, library) = (State::default(), LazyCell::new(library));
    for (serial, line) in (1..).zip(script.lines()) {
        let time = Duration::from_secs(serial);
        if let Ok(ask) = serde_json::from_str::<AllocRequest>(line) {
            let host = HostId(serial % HOSTS + 1);
            let session = Session { generation: serial, start: START };
            let request = Request { host, session, serial, asks: vec![ask] };
            let reply = state.apply(Command { time, wish: RaftOperation::Serve(request) });
            assert!(matches!(reply, Reply::Done { .. }), "{reply:?}");
        }
        if let Ok(change) = serde_json::from_str(line) {
            state.apply(Command { time, wish: RaftOperation::Change(change) });
        }
        if let Ok(SyncResponse { sheets, .. }) = serde_json::from_str(line) {
            let is_taken = |sheet| matches!(library.take(sheet), Ok(true));
            assert!(!sheets.into_iter().any(is_taken), "nobody has sealed it");
        }
        if let Ok(question) = serde_json::from_str(line) {
            let answer = library.find(HostId(2), &question);
            assert!(answer.is_none_or(|answer| !answer.sheets.is_empty()));
        }
        read(line).map(|who: JoinRequest| state.roster.role_for(&who.secret));
        read::<Admission>(line).as_ref().map(Admission::issued);
        read(line).map(|update| View::default().take(update));
        read(line).as_ref().map(validate_member);
        read::<Revision>(line);
        read::<Reply>(line);
        read::<ErrorResponse>(line);
        read::<Vec<Usage>>(line);
        read::<AppendEntriesResponse<HostId>>(line);
        read::<VoteResponse<HostId>>(line);
        read::<SnapshotResponse<HostId>>(line);
        // As a member may have it under its own seal.
        if let Some((item, text)) = read::<Item>(line).zip(read::<Box<RawValue>>(line)) {
            let mut records = Records::default();
            records.read((&item.key(), item.vni()), Some(&text));
            assert_eq!(records.changes(&Records::default()).count(), 1);
            if let Item::Service(service) = item {
                let _ = config::Service::from_other(service.body);
            }
        }
        read::<AppendEntriesRequest<RaftTypes>>(line);
        read::<VoteRequest<HostId>>(line);
        read::<SnapshotMessage>(line);
    }
    let text = serde_json::to_string(&state).expect("it is written to the disk");
    let again: State = serde_json::from_str(&text).expect("it is read from there");
    assert_eq!(again, state);
}

/// A message, if the line is one. What is taken can be written down, and is taken again then.
fn read<T: Serialize + DeserializeOwned>(line: &str) -> Option<T> {
    let message: T = serde_json::from_str(line).ok()?;
    let text = serde_json::to_string(&message).expect("it can be written");
    Some(serde_json::from_str(&text).expect("it is read again"))
}

/// Of a host that is in some networks, with nothing on them.
fn library() -> ReplicaStore {
    let authority = Authority::new().expect("keys can be made");
    let (certificate, pen) = signer_for(&authority, HostId(1)).expect("it is issued");
    let library = ReplicaStore::new(HostId(1), certificate, pen, 1);
    library.publish(LocalRecords { networks: (0..100).collect(), ..LocalRecords::default() });
    library
}

/// The authority's certificate, and with what a host seals what it says.
///
/// # Errors
///
/// [`enum@Error`].
pub(crate) fn signer_for(
    authority: &Authority,
    host: HostId,
) -> Result<(CertificateDer<'static>, RecordSigner), Error> {
    let key = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256)?;
    let shown = CertificateParams::default().self_signed(&key)?;
    let pass = HostClaims { host, role: Role::Worker };
    let certificate = authority.issue(shown.der(), pass, since_epoch())?;
    let key = PrivateKeyDer::try_from(key.serialize_der()).expect("it was just written");
    let key = any_supported_type(&key).expect("it is of P-256");
    let certified = CertifiedKey::new(vec![der(&certificate)?], key);
    let pen = RecordSigner::new(certificate, &certified).expect("it is of P-256");
    Ok((der(&authority.certificate)?, pen))
}
