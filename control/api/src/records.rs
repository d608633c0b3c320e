//! `/v1/networks/NAME/records/TABLE`: lists, watches, puts and deletes plugin data.

use std::cell::RefCell;
use std::rc::{Rc, Weak};
use std::sync::Arc;
use std::time::Duration;

use daemon::Daemon;
use daemon::plugin_data::{DataError, Table};
use hyper::body::Bytes;
use hyper::{Method, StatusCode};
use model::store::DataKey;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use tokio::sync::mpsc::{Sender, channel};
use tokio::time::sleep;

use super::response::{ApiResponse, NDJSON_TYPE, Reply};
use super::{Api, CLIENT_TIMEOUT, body, query};

/// Maximum number of clients that watch a table. It is below the API's client limit, because each
/// holds a connection open.
pub(crate) const MAX_WATCHERS: usize = 32;
/// Changes within this interval are sent to a watching client in one batch, to limit its load on
/// the control thread.
const WATCH_INTERVAL: Duration = Duration::from_millis(50);
const EVENT_QUEUE_LEN: usize = 64;

/// The target of a request for plugin data: a table, or one key in that table.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct RecordPath<'a> {
    network: &'a str,
    table: &'a str,
    key: Option<&'a str>,
}

/// The body of a `PUT`.
#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub(crate) struct Put {
    /// At most 1,024 bytes.
    value: String,
}

/// The records of a table.
#[derive(Serialize, JsonSchema)]
pub(crate) struct Records {
    /// Sorted by key and host.
    records: Vec<Record>,
}

/// A record.
#[derive(Serialize, JsonSchema)]
pub(crate) struct Record {
    /// Unique among the records of its host in the table.
    key: String,
    /// The name of the host that owns it.
    host: String,
    /// Its value.
    value: String,
}

/// One line of a watch.
#[derive(Serialize, JsonSchema)]
#[serde(tag = "event", rename_all = "snake_case")]
pub(crate) enum Event {
    /// A record exists, is new, or has changed.
    Put(Record),
    /// A record is gone.
    Delete(Record),
    /// All records that existed at the start have been sent.
    Synced,
}

impl<'a> RecordPath<'a> {
    /// Parses `NETWORK/records/TABLE[/KEY]`, the part of the path after `/v1/networks/`.
    pub(crate) fn parse(path: &'a str) -> Option<Self> {
        match path.split('/').collect::<Vec<_>>()[..] {
            [network, "records", table] => Some(Self { network, table, key: None }),
            [network, "records", table, key] => Some(Self { network, table, key: Some(key) }),
            _ => None,
        }
    }
}

impl Api {
    pub(crate) fn handle_records(
        &self,
        method: &Method,
        RecordPath { network, table, key }: RecordPath<'_>,
        query_string: Option<&str>,
        body: Value,
    ) -> Reply {
        let data_key =
            |key: &str| DataKey { network: network.into(), table: table.into(), key: key.into() };
        match (method, key, query::param(query_string, "watch").as_deref()) {
            (&Method::GET, None, None | Some("false")) => {
                let records = self.daemon.borrow().table(network, table)?;
                let records = records.iter().map(Record::from_entry).collect();
                return Ok(ApiResponse::ok(Records { records }));
            }
            (&Method::GET, None, Some("true")) => return self.watch(network, table),
            (&Method::GET, None, Some(_)) => {
                return Err(ApiResponse::bad_request("watch: expected true or false"));
            }
            (&Method::PUT, Some(key), _) => {
                let Put { value } = body::parse(body)?;
                self.daemon.borrow_mut().put_record(data_key(key), value)?;
            }
            (&Method::DELETE, Some(key), _) => {
                self.daemon.borrow_mut().delete_record(&data_key(key))?
            }
            _ => return Err(ApiResponse::method_not_allowed(method)),
        }
        Ok(ApiResponse::empty())
    }

    fn watch(&self, network: &str, table: &str) -> Reply {
        self.daemon.borrow().table(network, table)?;
        let permit = Arc::clone(&self.watcher_slots).try_acquire_owned().map_err(|_| {
            ApiResponse::conflict(format!("at most {MAX_WATCHERS} clients can watch records"))
        })?;
        let (line_sender, client) = channel(EVENT_QUEUE_LEN);
        let daemon = Rc::downgrade(&self.daemon);
        let network = network.into();
        let table = table.into();
        tokio::task::spawn_local(async move {
            Watch { daemon, network, table, line_sender }.run().await;
            drop(permit);
        });
        Ok(ApiResponse::stream(NDJSON_TYPE, client))
    }
}

struct Watch {
    daemon: Weak<RefCell<Daemon>>,
    network: String,
    table: String,
    line_sender: Sender<Bytes>,
}

impl Watch {
    /// Streams the table's changes until the client disconnects, the daemon stops or the network is
    /// removed.
    async fn run(self) -> Option<()> {
        let mut changes = self.daemon.upgrade()?.borrow().watch_tables();
        let mut last_table = self.send_changes(&Table::new()).await?;
        self.send(Event::Synced).await?;
        loop {
            tokio::select! {
                () = self.line_sender.closed() => return None,
                result = changes.changed() => result.ok()?,
            }
            last_table = self.send_changes(&last_table).await?;
            sleep(WATCH_INTERVAL).await;
        }
    }

    async fn send_changes(&self, old_table: &Table) -> Option<Table> {
        let table = self.daemon.upgrade()?.borrow().table(&self.network, &self.table).ok()?;
        for deleted in old_table.iter().filter(|(id, _)| !table.contains_key(id)) {
            self.send(Event::Delete(Record::from_entry(deleted))).await?;
        }
        for new in table.iter().filter(|(id, value)| old_table.get(id) != Some(value)) {
            self.send(Event::Put(Record::from_entry(new))).await?;
        }
        Some(table)
    }

    async fn send(&self, event: Event) -> Option<()> {
        let line = Bytes::from(format!("{}\n", json!(event)));
        self.line_sender.send_timeout(line, CLIENT_TIMEOUT).await.ok()
    }
}

impl Record {
    fn from_entry(((key, host), value): (&(String, String), &String)) -> Self {
        Self { key: key.clone(), host: host.clone(), value: value.clone() }
    }
}

impl From<DataError> for ApiResponse {
    fn from(error: DataError) -> Self {
        let status = match error {
            DataError::Daemon(error) => return error.into(),
            DataError::Name | DataError::TooLong => StatusCode::UNPROCESSABLE_ENTITY,
            DataError::Full => StatusCode::CONFLICT,
            DataError::NoRecord(_) | DataError::NoNetwork(_) => StatusCode::NOT_FOUND,
        };
        Self::error(status, error)
    }
}
