//! Services of a swarm with a label become heddle's: those at virtual IP addresses and at published ports, for which engines
//! have no load balancer on a plugin's network.
//!
//! Managers know services and tasks, and tell nobody when a task begins or ends: so the one of this host is asked again and
//! again. Each heddle beside a manager does that, and the first one to make a service has it.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::path::Path;
use std::time::{Duration, Instant};

use crate::Error;
use client::AsyncClient;
use client::service_flags::parse_flags as service_keys;
use hyper::Method;
use ipnet::IpNet;
use serde_json::{Map, Value, json};

use super::book::{Book, Entry};
use super::engine::Engine;

/// Begins labels that are flags of `heddle service create`.
const LABEL: &str = "heddle.";
/// Without this one, a service is none of heddle's. It may have several ports, with spaces between.
const PORT: &str = "heddle.port";
/// Keys of `[[service]]` that the swarm says, and those that labels do.
const SWARMS: [&str; 4] = ["network", "mode", "vip", "backends"];
const LABELS: [&str; 7] = ["ports", "drain", "health", "balance", "affinity", "idle", "masquerade"];
/// What people are told about that is about no service alone.
const ALL: &str = "the swarm's services";
/// How often the engine is asked, unless that takes more than a tenth of the time.
const PAUSE: Duration = Duration::from_secs(1);
const SHARE: u32 = 10;
/// How long heddle may have other services than it was told of.
const RENEWAL: Duration = Duration::from_secs(60);

/// Has heddle do what labels say.
pub struct Watcher {
    engine: Engine,
    heddle: AsyncClient,
    /// The services that were made here, on the disk.
    book: Book,
    /// The same as heddle was last told of them.
    told: BTreeMap<String, Value>,
    /// When heddle was last told of all of them, whether they had changed or not.
    renewed: Instant,
    /// Why some are not as they are wanted, as people were told since they last were.
    left_out: BTreeSet<(String, String)>,
}

/// By name, with the keys of `[[service]]`, or what is wrong with it.
type Wanted = BTreeMap<String, Result<Value, String>>;

impl Watcher {
    /// Will ask the engine at `engine`, and tell the heddle whose API is at `api`. What has to be kept is in `state`.
    ///
    /// # Errors
    ///
    /// [`Error`] when what was kept can't be read.
    pub fn open(engine: &Path, api: &Path, state: &Path) -> Result<Self, Error> {
        let (told, left_out) = Default::default();
        let (book, renewed) = (Book::open(state)?, Instant::now());
        let (engine, heddle) = (Engine::at(engine), AsyncClient::at(api));
        Ok(Self { engine, heddle, book, told, renewed, left_out })
    }

    /// Does so for as long as it is polled.
    pub async fn watch(mut self) {
        loop {
            let begun = Instant::now();
            let heard = self.ask().await;
            let pause = PAUSE.max(begun.elapsed() * SHARE);
            let done = match heard {
                Ok(wanted) => self.follow(wanted).await,
                Err(why) => Err(why),
            };
            self.note(ALL, done);
            tokio::time::sleep(pause).await;
        }
    }

    /// Which services there are to be.
    async fn ask(&self) -> Result<Wanted, String> {
        let services = self.engine.list("/services", &json!({ "label": [PORT] })).await;
        let services: Vec<Value> = match services {
            Err(why) if self.engine.is_no_manager().await => {
                tracing::debug!(why, "no services here");
                Vec::new()
            }
            services => services?,
        };
        if services.is_empty() {
            return Ok(Wanted::new());
        }
        let networks: Vec<Value> =
            self.engine.list("/networks", &json!({ "scope": ["swarm"] })).await?;
        let ids: Vec<_> = services.iter().map(|service| &service["ID"]).collect();
        let tasks: Vec<Value> = self.engine.list("/tasks", &json!({ "service": ids })).await?;
        Ok(wanted(&services, &networks, &tasks))
    }

    /// Has heddle have these services of the swarm, and no others.
    async fn follow(&mut self, wanted: Wanted) -> Result<(), String> {
        if self.renewed.elapsed() > RENEWAL {
            // Somebody may have removed one of them, or changed it.
            self.told.clear();
            self.renewed = Instant::now();
        }
        let mut removed = Ok(());
        for (name, _) in self.book.with("") {
            if !wanted.contains_key(&name) {
                let gone = self.call(Method::DELETE, &name, None).await;
                removed = gone.and_then(|_| self.forget(&name)).and(removed);
            }
        }
        self.left_out.retain(|(name, _)| name == ALL || wanted.contains_key(name));
        for (name, body) in wanted {
            let done = match body {
                Ok(body) if self.told.get(&name) == Some(&body) => Ok(()),
                Ok(body) => self.tell(&name, body).await,
                Err(why) => Err(why),
            };
            self.note(&name, done);
        }
        removed
    }

    /// A service is not this host's any more.
    fn forget(&mut self, name: &str) -> Result<(), String> {
        self.told.remove(name);
        self.book.write(name, None)
    }

    async fn tell(&mut self, name: &str, body: Value) -> Result<(), String> {
        let is_own = self.book.find(name).is_some();
        match self.call(Method::GET, name, None).await? {
            // Another manager's heddle has made it.
            Some(there) if there["origin"] == "cluster" => return self.forget(name),
            Some(_) if !is_own => return Err("heddle has another service of this name".to_owned()),
            Some(_) => {
                let keys = SWARMS.iter().chain(&LABELS);
                let patch: Map<_, _> =
                    keys.map(|key| ((*key).to_owned(), body[*key].clone())).collect();
                self.call(Method::PATCH, name, Some(&patch.into())).await?;
            }
            None => {
                let network = body["network"].as_str().unwrap_or_default().to_owned();
                // Beforehand, so that it is known whose the service is.
                let entry = Entry { name: network, is_made: true, ..Entry::default() };
                self.book.write(name, Some(entry))?;
                let made = self.heddle.call(Method::POST, "/v1/services", Some(&body)).await;
                if let Err(failure) = made {
                    self.book.write(name, None)?;
                    return Err(failure.to_string());
                }
            }
        }
        self.told.insert(name.to_owned(), body);
        Ok(())
    }

    /// Asks heddle for something about a service; `None` if it has none of this name.
    async fn call(
        &self,
        method: Method,
        name: &str,
        body: Option<&Value>,
    ) -> Result<Option<Value>, String> {
        let answer = self.heddle.try_call(method, &format!("/v1/services/{name}"), body).await;
        answer.map_err(|failure| failure.to_string())
    }

    /// Tells people what does not go, once.
    fn note(&mut self, name: &str, done: Result<(), String>) {
        match done {
            Ok(()) => self.left_out.retain(|(other, _)| other != name),
            Err(why) => {
                if self.left_out.insert((name.to_owned(), why.clone())) {
                    tracing::warn!(
                        name,
                        why,
                        "heddle does not have this of the swarm as it is wanted"
                    );
                }
            }
        }
    }
}

/// What the engine's answers come to. Services that are on none of heddle's networks are left out, unless the engine does not say
/// what all of theirs are: it leaves out those of the swarm while that has no leader.
fn wanted(services: &[Value], networks: &[Value], tasks: &[Value]) -> Wanted {
    // As heddle has told the engine when it was allocated.
    let called = |network: &Value| network["Options"]["name"].as_str().map(str::to_owned);
    let networks: BTreeMap<_, _> =
        networks.iter().filter_map(|one| Some((one["Id"].as_str()?, called(one)))).collect();
    let mut by_service = BTreeMap::<_, Vec<_>>::new();
    for task in tasks {
        by_service.entry(task["ServiceID"].as_str()).or_default().push(task);
    }
    let one = |service: &Value| {
        let name = service["Spec"]["Name"].as_str()?.to_owned();
        let targets = items(&service["Spec"]["TaskTemplate"]["Networks"]);
        let targets: Vec<_> = targets.filter_map(|one| one["Target"].as_str()).collect();
        let found = targets.iter().find_map(|id| Some((*id, networks.get(id)?.as_ref()?)));
        let Some((id, network)) = found else {
            let is_known = targets.iter().all(|id| networks.contains_key(id));
            return (!is_known)
                .then(|| (name, Err("the engine does not say its network".to_owned())));
        };
        let own = by_service.get(&service["ID"].as_str()).into_iter().flatten();
        let backends: Vec<_> = own.filter_map(|task| backend(task, id)).collect();
        let vips = items(&service["Endpoint"]["VirtualIPs"]);
        let vip = vips.filter(|vip| vip["NetworkID"] == id).find_map(|vip| address(&vip["Addr"]));
        let body = keys(&service["Spec"]["Labels"]).map(|mut keys| {
            let own =
                [("name", json!(name)), ("network", json!(network)), ("backends", json!(backends))];
            keys.extend(own.map(|(key, value)| (key.to_owned(), value)));
            match vip {
                Some(vip) => keys.insert("vip".to_owned(), json!([vip])),
                None => keys.insert("mode".to_owned(), "dnsrr".into()),
            };
            keys.into()
        });
        Some((name, body))
    };
    services.iter().filter_map(one).collect()
}

/// Where a task answers in a network, if it does. One that is about to end keeps the connections that it has.
fn backend(task: &Value, network: &str) -> Option<Value> {
    let mut attachments = items(&task["NetworksAttachments"]);
    let own = attachments.find(|one| one["Network"]["ID"] == network)?;
    let address = items(&own["Addresses"]).find_map(address)?;
    let state = if task["DesiredState"] == "running" { "active" } else { "draining" };
    let is_running = task["Status"]["State"] == "running";
    is_running.then(|| json!({ "address": address, "state": state }))
}

/// What labels say, with the keys of `[[service]]`.
fn keys(labels: &Value) -> Result<Map<String, Value>, String> {
    let labels = labels.as_object().into_iter().flatten();
    let flags =
        labels.filter_map(|(label, value)| Some((label.strip_prefix(LABEL)?, value.as_str()?)));
    let flags = flags.flat_map(|(flag, value)| {
        let ports = value.split_whitespace().filter(move |_| flag == "port");
        ports.chain((flag != "port").then_some(value)).map(move |value| (flag, value))
    });
    let keys = service_keys(flags)?;
    match SWARMS.iter().find(|key| keys.contains_key(**key)) {
        Some(key) => {
            Err(format!("it is the swarm that says which {key} a service has, and no label"))
        }
        None => Ok(keys),
    }
}

fn items(list: &Value) -> impl Iterator<Item = &Value> {
    list.as_array().into_iter().flatten()
}

/// An address that is written with its subnet's prefix length.
fn address(text: &Value) -> Option<IpAddr> {
    Some(text.as_str()?.parse::<IpNet>().ok()?.addr())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn service(labels: &Value) -> Value {
        json!({
            "ID": "s1",
            "Spec": {
                "Name": "app",
                "Labels": labels,
                "TaskTemplate": { "Networks": [{ "Target": "other" }, { "Target": "n1" }] },
            },
            "Endpoint": { "VirtualIPs": [{ "NetworkID": "n1", "Addr": "10.0.1.2/24" }] },
        })
    }

    fn task(service: &str, address: &str, wanted: &str, state: &str) -> Value {
        json!({
            "ServiceID": service,
            "DesiredState": wanted,
            "Status": { "State": state },
            "NetworksAttachments": [{ "Network": { "ID": "n1" }, "Addresses": [address] }],
        })
    }

    fn one(service: Value) -> Result<Value, String> {
        let networks =
            [json!({ "Id": "n1", "Options": { "name": "web" } }), json!({ "Id": "other" })];
        let tasks = [
            task("s1", "10.0.1.3/24", "running", "running"),
            task("s1", "10.0.1.4/24", "shutdown", "running"),
            task("s1", "10.0.1.5/24", "running", "starting"),
            task("s1", "10.0.1.6/24", "shutdown", "failed"),
            task("s2", "10.0.1.7/24", "running", "running"),
        ];
        wanted(&[service], &networks, &tasks).remove("app").unwrap()
    }

    #[test]
    fn a_service_is_what_the_swarm_and_its_labels_say() {
        let labels =
            json!({ "heddle.port": "8080:80 53/udp", "heddle.affinity": "client_ip 3h", "x": "y" });
        let expected = json!({
            "name": "app",
            "network": "web",
            "vip": ["10.0.1.2"],
            "ports": [
                { "target": 80, "protocol": "tcp", "published": 8080 },
                { "target": 53, "protocol": "udp" },
            ],
            "affinity": "client_ip 3h",
            "backends": [
                { "address": "10.0.1.3", "state": "active" },
                { "address": "10.0.1.4", "state": "draining" },
            ],
        });
        assert_eq!(one(service(&labels)), Ok(expected));
        let mut without = service(&labels);
        without["Endpoint"] = json!({ "Spec": {} });
        let without = one(without).unwrap();
        assert_eq!((&without["mode"], &without["vip"]), (&json!("dnsrr"), &Value::Null));
    }

    #[test]
    fn what_labels_cannot_say_is_named() {
        for (label, value, named) in [
            ("heddle.port", "many", "8080:80"),
            ("heddle.colour", "red", "--colour"),
            ("heddle.vip", "10.0.1.9", "vip"),
        ] {
            let why = one(service(&json!({ (label): value }))).unwrap_err();
            assert!(why.contains(named), "{why}");
        }
    }

    #[test]
    fn a_service_without_its_network_is_left_alone() {
        let app = [service(&json!({ "heddle.port": "80" }))];
        assert!(wanted(&app, &[], &[])["app"].is_err());
        let others = [json!({ "Id": "n1" }), json!({ "Id": "other" })];
        assert!(wanted(&app, &others, &[]).is_empty(), "none of heddle's");
    }

    #[test]
    fn what_is_strange_is_left_out() {
        let strange = [json!({}), json!([]), json!({ "Spec": { "Name": 7 } }), Value::Null];
        assert!(wanted(&strange, &strange, &strange).is_empty());
    }
}
