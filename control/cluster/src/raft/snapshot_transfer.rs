//! Sends a Raft snapshot to another manager. A large one travels in chunks, each with its own
//! timeout, so a slow link carries it and an interrupted transfer resumes.

use std::cell::RefCell;
use std::rc::Rc;
use std::time::Duration;

use openraft::raft::SnapshotResponse;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;
use tokio::time::timeout;

use super::state_machine::Raft;
use super::transport::RaftLink;
use super::types::{RaftSnapshot, RaftTypes, SnapshotMeta, Vote};
use crate::rpc::RpcError;

pub(super) const SNAPSHOT_PATH: &str = "/v1/managers/snapshot";
pub(super) const CHUNK_PATH: &str = "/v1/managers/snapshot-chunk";

pub(super) const CHUNK_BYTES: usize = 256 << 10;
/// The largest snapshot that a manager accepts. It is above what the limits of the replicated state
/// allow.
const MAX_SNAPSHOT_BYTES: usize = 256 << 20;

/// A whole snapshot in one request.
#[derive(Serialize, Deserialize)]
pub(crate) struct SnapshotMessage {
    vote: Vote,
    meta: SnapshotMeta,
    state: Box<RawValue>,
}

/// A part of a snapshot's JSON text.
#[derive(Serialize, Deserialize)]
pub(crate) struct Chunk {
    transfer: Transfer,
    /// The position of `text` in the snapshot, in bytes.
    offset: usize,
    text: String,
}

/// Identifies the snapshot that a chunk belongs to.
#[derive(Clone, PartialEq, Serialize, Deserialize)]
struct Transfer {
    vote: Vote,
    meta: SnapshotMeta,
    total_bytes: usize,
}

#[derive(Serialize, Deserialize)]
pub(super) enum ChunkResponse {
    /// The receiver has this many bytes, and expects the chunk that starts there.
    Incomplete(usize),
    Installed(SnapshotResponse<RaftTypes>),
}

/// The chunks of the one snapshot that this manager is receiving. Clones share them.
#[derive(Clone, Default)]
pub(super) struct Reassembly(Rc<RefCell<Option<(Transfer, String)>>>);

/// Sends `snapshot` over `link`. Each request may take `request_timeout`.
pub(super) async fn send(
    link: &mut impl RaftLink,
    vote: Vote,
    RaftSnapshot { meta, snapshot: text }: RaftSnapshot,
    request_timeout: Duration,
) -> Result<SnapshotResponse<RaftTypes>, RpcError> {
    if text.len() > CHUNK_BYTES {
        let transfer = Transfer { vote, meta, total_bytes: text.len() };
        return send_chunks(link, transfer, &text, request_timeout).await;
    }
    let message = SnapshotMessage { vote, meta, state: RawValue::from_string(text)? };
    call_in_time(link, SNAPSHOT_PATH, &message, request_timeout).await
}

impl SnapshotMessage {
    pub(super) async fn install(
        self,
        raft: &Raft,
    ) -> Result<SnapshotResponse<RaftTypes>, RpcError> {
        let Self { vote, meta, state } = self;
        install(raft, vote, meta, Box::<str>::from(state).into()).await
    }
}

impl Reassembly {
    /// Stores a chunk, and installs the snapshot once it is complete.
    pub(super) async fn receive(
        &self,
        raft: &Raft,
        Chunk { transfer, offset, text }: Chunk,
    ) -> Result<ChunkResponse, RpcError> {
        if transfer.total_bytes > MAX_SNAPSHOT_BYTES {
            return Err(RpcError::refused("the snapshot exceeds the size limit"));
        }
        let same_transfer = self.0.take().filter(|(current, _)| *current == transfer);
        let mut received = same_transfer.map(|(_, received)| received).unwrap_or_default();
        if offset == received.len() {
            received.push_str(&text);
        }
        let length = received.len();
        if length < transfer.total_bytes {
            self.0.replace(Some((transfer, received)));
            return Ok(ChunkResponse::Incomplete(length));
        }
        // Raft stops if it is given a snapshot that is not JSON.
        serde_json::from_str::<&RawValue>(&received)?;
        install(raft, transfer.vote, transfer.meta, received).await.map(ChunkResponse::Installed)
    }
}

async fn send_chunks(
    link: &mut impl RaftLink,
    transfer: Transfer,
    snapshot: &str,
    request_timeout: Duration,
) -> Result<SnapshotResponse<RaftTypes>, RpcError> {
    let mut offset = 0;
    loop {
        let rest = snapshot.get(offset..).filter(|rest| !rest.is_empty());
        let rest = rest.ok_or_else(|| RpcError::refused("invalid offset in a snapshot"))?;
        let text = rest[..rest.floor_char_boundary(CHUNK_BYTES)].to_owned();
        let chunk = Chunk { transfer: transfer.clone(), offset, text };
        match call_in_time(link, CHUNK_PATH, &chunk, request_timeout).await? {
            ChunkResponse::Incomplete(received) => offset = received,
            ChunkResponse::Installed(response) => return Ok(response),
        }
    }
}

async fn call_in_time<T: DeserializeOwned>(
    link: &mut impl RaftLink,
    path: &'static str,
    body: &impl Serialize,
    request_timeout: Duration,
) -> Result<T, RpcError> {
    let response = timeout(request_timeout, link.call(path, body)).await;
    response.unwrap_or(Err(RpcError::Elsewhere(None)))
}

async fn install(
    raft: &Raft,
    vote: Vote,
    meta: SnapshotMeta,
    state: String,
) -> Result<SnapshotResponse<RaftTypes>, RpcError> {
    let snapshot = RaftSnapshot { meta, snapshot: state };
    raft.install_full_snapshot(vote, snapshot).await.map_err(RpcError::refused)
}
