//! A client of a running heddle, through its command line or directly through its API.

use std::collections::BTreeMap;
use std::io::{Read, Write};
use std::net::TcpStream;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use api::show::{drops, ports};
use serde::de::DeserializeOwned;
use serde_json::Value;

use crate::{CONVERGENCE_TIMEOUT, TIMEOUT, echo, heddle, result_of, stdout_of, wait_until};

/// The arguments of a command: a list, or one string that is split at white space.
pub trait Args {
    /// The separate arguments.
    fn to_args(&self) -> Vec<&str>;
}

impl Args for str {
    fn to_args(&self) -> Vec<&str> {
        self.split_whitespace().collect()
    }
}

impl Args for String {
    fn to_args(&self) -> Vec<&str> {
        self.as_str().to_args()
    }
}

impl Args for [&str] {
    fn to_args(&self) -> Vec<&str> {
        self.to_vec()
    }
}

impl<const N: usize> Args for [&str; N] {
    fn to_args(&self) -> Vec<&str> {
        self.to_vec()
    }
}

impl Args for Vec<&str> {
    fn to_args(&self) -> Vec<&str> {
        self.clone()
    }
}

/// A client of one heddle. The API methods return the whole HTTP response as their error.
#[derive(Clone, Debug)]
pub struct Client {
    socket: PathBuf,
    timeout: Duration,
}

impl Client {
    /// A client of the heddle whose API listens at `socket`.
    pub fn new(socket: impl Into<PathBuf>) -> Self {
        Self { socket: socket.into(), timeout: TIMEOUT }
    }

    /// The packets that the workers have handled. The first service flow pauses the API while the
    /// kernel verifies the tc programs, which takes long on a busy machine.
    pub fn handled_packets(&self) -> u64 {
        Self { timeout: CONVERGENCE_TIMEOUT, ..self.clone() }.column_sum("workers", "packets")
    }

    /// The path of the API socket.
    pub fn socket(&self) -> &Path {
        &self.socket
    }

    /// A `heddle` command that has not been started.
    pub fn command(&self, arguments: &(impl Args + ?Sized)) -> Command {
        self.command_with(&heddle(), arguments)
    }

    /// Like [`Client::command`], with another build of heddle.
    pub fn command_with(&self, binary: &Path, arguments: &(impl Args + ?Sized)) -> Command {
        let mut command = Command::new(binary);
        command.arg("--api").arg(&self.socket).args(arguments.to_args());
        command
    }

    /// Runs a command. Returns its standard output, or its standard error if it fails.
    pub fn try_run(&self, arguments: &(impl Args + ?Sized)) -> Result<String, String> {
        result_of(&mut self.command(arguments))
    }

    /// Runs a command that must succeed. Returns its standard output.
    #[track_caller]
    pub fn run(&self, arguments: &(impl Args + ?Sized)) -> String {
        stdout_of(&mut self.command(arguments))
    }

    /// Runs a command that must fail. Returns its standard error.
    #[track_caller]
    pub fn error_of(&self, arguments: &(impl Args + ?Sized)) -> String {
        self.try_run(arguments).expect_err(&arguments.to_args().join(" "))
    }

    /// Runs a command that must succeed, and parses the JSON that it prints.
    #[track_caller]
    pub fn run_json(&self, arguments: &(impl Args + ?Sized)) -> Value {
        serde_json::from_str(&self.run(arguments)).unwrap()
    }

    /// Fetches the JSON of `heddle show TOPIC` directly from the API.
    pub fn show(&self, topic: &str) -> Value {
        self.request("GET", &format!("/v1/{topic}"), "").unwrap()
    }

    /// The output of `heddle show TOPIC`, as the API's type for that topic.
    pub fn show_as<V: DeserializeOwned>(&self, topic: &str) -> V {
        serde_json::from_value(self.show(topic)).unwrap()
    }

    /// The rows of the table that `heddle show TOPIC` prints.
    pub fn rows(&self, topic: &str) -> Vec<Value> {
        serde_json::from_value(self.show(topic)[topic].take()).unwrap()
    }

    /// The first row of `heddle show TOPIC` that has this value in a column.
    pub fn row(&self, topic: &str, column: &str, value: &str) -> Option<Value> {
        self.rows(topic).into_iter().find(|row| row[column] == value)
    }

    /// The sum of a column of `heddle show TOPIC`.
    pub fn column_sum(&self, topic: &str, column: &str) -> u64 {
        self.rows(topic).iter().filter_map(|row| row[column].as_u64()).sum()
    }

    /// Makes `count` round trips with an echo server, and returns the number of packets that
    /// heddle's workers handled meanwhile.
    pub fn worker_packets(&self, stream: &mut TcpStream, count: u64) -> u64 {
        let old_packets = self.column_sum("workers", "packets");
        (0..count).for_each(|_| echo::round_trip(stream));
        self.column_sum("workers", "packets") - old_packets
    }

    /// Waits until both directions of a connection to an echo server bypass the workers.
    #[track_caller]
    pub fn wait_until_offloaded(&self, mut stream: TcpStream) -> TcpStream {
        wait_until("the connection is offloaded", || self.worker_packets(&mut stream, 200) < 50);
        stream
    }

    /// The rows of `heddle show ports`.
    pub fn ports(&self) -> Vec<ports::Port> {
        self.show_as::<ports::View>("ports").ports
    }

    /// The row of `heddle show ports` with this name.
    pub fn port(&self, name: &str) -> ports::Port {
        self.ports().into_iter().find(|port| port.name == name).expect(name)
    }

    /// The first row of `heddle show ports` of a kind, such as `uplink` or `underlay`.
    pub fn port_of_kind(&self, kind: &str) -> Option<ports::Port> {
        self.ports().into_iter().find(|port| port.kind == kind)
    }

    /// The number of frames that were dropped, by reason.
    pub fn drop_counts(&self) -> BTreeMap<String, u64> {
        let rows = self.show_as::<drops::View>("drops").drops.into_iter();
        rows.map(|row| (row.reason, row.count)).collect()
    }

    /// The number of frames that were dropped for a reason.
    pub fn drops(&self, reason: &str) -> u64 {
        *self.drop_counts().get(reason).expect(reason)
    }

    /// Waits until at least `count` frames have been dropped for a reason.
    #[track_caller]
    pub fn wait_for_drops(&self, reason: &str, count: u64) {
        wait_until(&format!("{count} drops for {reason}"), || self.drops(reason) >= count);
    }

    /// Asserts that no frame was dropped for any of these reasons.
    #[track_caller]
    pub fn assert_no_drops(&self, reasons: &[&str]) {
        for reason in reasons {
            assert_eq!(self.drops(reason), 0, "{reason}");
        }
    }

    /// Waits until a flag of `heddle show workers`, such as `tracing`, has a value for every
    /// worker.
    pub fn wait_for_workers(&self, flag: &str, value: bool) {
        let all_have_value = || self.rows("workers").iter().all(|worker| worker[flag] == value);
        wait_until(&format!("{flag} becomes {value}"), all_have_value);
    }

    /// Waits until the output of `heddle show TOPIC --json` contains a text.
    #[track_caller]
    pub fn wait_for_text(&self, topic: &str, text: &str) {
        wait_until(text, || self.show(topic).to_string().contains(text));
    }

    /// Creates an object in a collection such as `endpoints`. Returns the stored object.
    pub fn create(&self, collection: &str, body: &Value) -> Result<Value, String> {
        self.request("POST", &format!("/v1/{collection}"), &body.to_string())
    }

    /// Changes keys of an object. Returns the stored object.
    pub fn update(&self, collection: &str, name: &str, patch: &Value) -> Result<Value, String> {
        self.request("PATCH", &format!("/v1/{collection}/{name}"), &patch.to_string())
    }

    /// Removes an object.
    pub fn remove(&self, collection: &str, name: &str) -> Result<(), String> {
        self.request("DELETE", &format!("/v1/{collection}/{name}"), "").map(drop)
    }

    /// Sends one request on a new connection. The body may be invalid.
    pub fn request(&self, method: &str, path: &str, body: &str) -> Result<Value, String> {
        let socket = UnixStream::connect(&self.socket).unwrap();
        socket.set_read_timeout(Some(self.timeout)).unwrap();
        http(socket, method, path, body).map(|body| serde_json::from_str(&body).unwrap_or_default())
    }
}

/// Sends one HTTP/1.1 request (RFC 9112). Returns the body of a successful response, or else the
/// whole response.
pub fn http(
    mut stream: impl Read + Write,
    method: &str,
    route: &str,
    body: &str,
) -> Result<String, String> {
    let head = format!("{method} {route} HTTP/1.1\r\nhost: heddle\r\nconnection: close");
    let request = format!("{head}\r\ncontent-length: {}\r\n\r\n{body}", body.len());
    stream.write_all(request.as_bytes()).unwrap();
    let mut response = String::new();
    stream.read_to_string(&mut response).unwrap();
    match response.split_once("\r\n\r\n") {
        Some((head, body)) if head.starts_with("HTTP/1.1 2") => Ok(body.to_owned()),
        _ => Err(format!("{method} {route}: {response}")),
    }
}
