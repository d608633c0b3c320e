//! Fuzz entry points for gossip and RPC messages, as sent by a host that has the cluster's keys or
//! a valid certificate.

use std::cell::LazyCell;
use std::collections::BTreeSet;
use std::time::Duration;

use base::clock::since_epoch;
use base::secret_string::SecretString;
use openraft::raft::{AppendEntriesRequest, SnapshotResponse, VoteRequest, VoteResponse};
use rcgen::{CertificateParams, KeyPair, PKCS_ECDSA_P256_SHA256};
use rustls::crypto::aws_lc_rs::sign::any_supported_type;
use rustls::pki_types::PrivateKeyDer;
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::value::RawValue;

use super::HostId;
use super::gossip::{Detector, MAX_MESSAGE_BYTES};
use super::records::{Item, LocalRecords, Records};
use super::state::{Command, RaftOperation, Reply, Request, Session, State};
use crate::Role;
use crate::ipam::allocator::{AllocRequest, Usage};
use crate::node::admission::{Admission, JoinRequest};
use crate::node::rpc_handler::validate_member;
use crate::pki::certificate::{Authority, HostClaims, der};
use crate::raft::snapshot_transfer::{Chunk, SnapshotMessage};
use crate::raft::transport::AppendResponse;
use crate::raft::types::RaftTypes;
use crate::raft::view::{Revision, View};
use crate::records::replica::{ReplicaStore, SyncResponse};
use crate::records::signed_set::RecordSigner;
use crate::rpc::ErrorResponse;
use crate::state::gossip_keys::{GossipCipher, GossipKeyring};

/// The number of hosts in the fuzzed cluster. Host 1 receives all fuzz input.
const HOST_COUNT: u64 = 5;
/// The boot epoch (restart counter) of the fuzzed host. The host accepts most gossip messages only
/// if they carry this value.
const BOOT_EPOCH: u64 = 7;
/// An upper bound of the messages that one input and the due timers may cause.
const MAX_MESSAGES_PER_INPUT: usize = 64;

/// Feeds gossip messages to a failure detector. Each is preceded by a delay (one byte, in units of
/// 10 ms) and its length (two bytes).
///
/// # Panics
/// If the detector sends too many messages, or sends to or reports a non-member.
pub fn hear(mut script: &[u8]) {
    let hosts: BTreeSet<_> = (1..=HOST_COUNT).map(HostId).collect();
    let mut now = Duration::ZERO;
    let mut detector = Detector::new(HostId(1), BOOT_EPOCH, now);
    detector.set_members(&hosts, now);
    let mut keyring = GossipKeyring::default();
    keyring.rotate(SecretString::random::<32>(), now);
    let cipher = GossipCipher::new(&keyring);
    while let Some((&[delay, high, low], rest)) = script.split_first_chunk() {
        let length = usize::from(u16::from_be_bytes([high, low])).min(rest.len());
        let (message, rest) = rest.split_at(length);
        script = rest;
        now += Duration::from_millis(10) * u32::from(delay);
        assert_eq!(cipher.open(&mut message.to_vec()), None, "the input is not authenticated");
        let _ = detector.receive(message, now);
        detector.handle_timeout(now);
        assert!(detector.next_deadline() > now);
        let messages = detector.take_outgoing();
        assert!(messages.len() <= MAX_MESSAGES_PER_INPUT, "{} messages", messages.len());
        for (to, message) in messages {
            assert!(hosts.contains(&to) && message.len() <= MAX_MESSAGE_BYTES);
        }
        for change in detector.take_changes() {
            assert!(hosts.contains(&change.host));
        }
    }
}

/// Parses each line of JSON as every kind of RPC message, and applies allocation requests,
/// membership changes and record updates.
///
/// # Panics
/// If an unsigned record set is accepted, or the resulting state does not survive serialization.
pub fn serve(script: &str) {
    let mut state = State::default();
    let replica = LazyCell::new(new_store);
    for (serial, line) in (1..).zip(script.lines()) {
        let time = Duration::from_secs(serial);
        if let Ok(op) = serde_json::from_str::<AllocRequest>(line) {
            let host = HostId(serial % HOST_COUNT + 1);
            let session = Session { generation: serial, start: BOOT_EPOCH };
            let request = Request { host, session, serial, requests: vec![op] };
            let serve =
                if host == HostId(1) { RaftOperation::Serve } else { RaftOperation::ServeWorker };
            let reply = state.apply(Command { time, operation: serve(request) });
            std::assert_matches!(reply, Reply::Done { .. });
        }
        if let Ok(change) = serde_json::from_str(line) {
            state.apply(Command { time, operation: RaftOperation::Change(change) });
        }
        if let Ok(SyncResponse { sets, .. }) = serde_json::from_str(line) {
            let is_accepted = |set| matches!(replica.apply_delta(set), Ok(true));
            assert!(!sets.into_iter().any(is_accepted), "the input is not authenticated");
        }
        if let Ok(request) = serde_json::from_str(line) {
            let response = replica.respond(HostId(2), &request);
            assert!(response.is_none_or(|response| !response.sets.is_empty()));
        }
        round_trip(line).map(|request: JoinRequest| state.roster.role_for(&request.secret));
        round_trip::<Admission>(line).as_ref().map(Admission::issued_at);
        round_trip(line).map(|update| View::default().take(update));
        round_trip(line).as_ref().map(validate_member);
        round_trip::<Revision>(line);
        round_trip::<Reply>(line);
        round_trip::<ErrorResponse>(line);
        round_trip::<Vec<Usage>>(line);
        round_trip::<AppendResponse>(line);
        round_trip::<VoteResponse<RaftTypes>>(line);
        round_trip::<SnapshotResponse<RaftTypes>>(line);
        // Any member can sign arbitrary records of its own, so the record decoder must handle any
        // input.
        if let Some((item, text)) = round_trip::<Item>(line).zip(round_trip::<Box<RawValue>>(line))
        {
            let mut records = Records::default();
            records.apply_encoded(&item.key(), item.vni(), Some(&text));
            assert_eq!(records.changes(&Records::default()).count(), 1);
            if let Item::Service(service) = item {
                let _ = config::ServiceConfig::from_other(service.body);
            }
        }
        round_trip::<AppendEntriesRequest<RaftTypes>>(line);
        round_trip::<VoteRequest<RaftTypes>>(line);
        round_trip::<SnapshotMessage>(line);
        round_trip::<Chunk>(line);
    }
    let text = serde_json::to_string(&state).expect("it is written to the disk");
    let parsed: State = serde_json::from_str(&text).expect("it is read from there");
    assert_eq!(parsed, state);
}

/// Parses a line as a message, and checks that the message can be encoded and parsed again.
fn round_trip<T: Serialize + DeserializeOwned>(line: &str) -> Option<T> {
    let message: T = serde_json::from_str(line).ok()?;
    let text = serde_json::to_string(&message).expect("it can be written");
    Some(serde_json::from_str(&text).expect("it is read again"))
}

/// Creates the record store of a host that is in 100 networks and has no records yet.
fn new_store() -> ReplicaStore {
    let replica = new_replica(&Authority::new().expect("keys can be made"), HostId(1), 1);
    replica.publish(LocalRecords { networks: (0..100).collect(), ..LocalRecords::default() });
    replica
}

/// An empty record store for a host whose certificate is issued by `ca`.
pub(crate) fn new_replica(ca: &Authority, host: HostId, boot_epoch: u64) -> ReplicaStore {
    let key = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256).expect("keys can be made");
    let identity = CertificateParams::default().self_signed(&key).expect("the key can sign");
    let claims = HostClaims { host, role: Role::Worker };
    let certificate = ca.issue(identity.der(), claims, since_epoch()).expect("it is of P-256");
    let key = PrivateKeyDer::try_from(key.serialize_der()).expect("it was just written");
    let key = any_supported_type(&key).expect("it is of P-256");
    let signer = RecordSigner::new(certificate, &*key).expect("it is of P-256");
    let trust = der(&ca.certificate).expect("it was just written").into();
    ReplicaStore::new(host, trust, signer, boot_epoch)
}
