//! Networks of swarm mode: the engine of a manager has one allocated for all nodes, and each node that is to run a task on it
//! hears what was answered there.

use std::collections::{BTreeMap, BTreeSet};

use hyper::Method;
use ipnet::IpNet;
use serde_json::{Value, json};

use super::book::Entry;
use super::driver::{Driver, called};
use super::message::{CreateNetwork, OfNetwork};
use super::options;
use crate::objects::list;

/// Who asks for networks.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Scope {
    /// An engine for itself.
    Local,
    /// A swarm's managers for all of its nodes.
    Swarm,
}

impl Scope {
    /// As the engine calls it.
    pub(super) fn told(self) -> &'static str {
        match self {
            Self::Local => "local",
            Self::Swarm => "global",
        }
    }
}

/// By these, the book knows networks that were allocated here, and those that go as soon as nothing is on them.
const ALLOCATED: &str = "allocated for ";
const FREED: &str = "freed by ";

impl Driver {
    /// Makes a network for all hosts, and answers what each of them is to be told. Whoever leads the swarm next asks with that
    /// again.
    pub(super) async fn allocate_network(
        &self,
        mut request: CreateNetwork,
    ) -> Result<Value, String> {
        let mut told = std::mem::take(&mut request.options);
        told.entry("name".to_owned()).or_insert_with(|| called(&request.network).into());
        told.entry("driver".to_owned()).or_insert_with(|| "overlay".into());
        request.options = BTreeMap::from([(options::GENERIC.to_owned(), json!(told))]);
        let body = options::network(&request)?;
        let name = body["name"].as_str().unwrap_or_default().to_owned();
        self.remove_freed(|freed| freed == name).await?;
        let key = format!("{ALLOCATED}{}", request.network);
        // Whoever asks again does so with what was answered, or here.
        let is_again = name == called(&request.network)
            || told.contains_key("vni")
            || self.book.find(&key).is_some();
        let network = match self.find("networks", &name).await? {
            Some(there) if is_again && is_same(&there, &body) => there,
            Some(_) => return Err(format!("heddle has another network `{name}` already")),
            None => self.ask(Method::POST, "/v1/networks", Some(&body)).await?,
        };
        let entry = Entry { name, is_made: true, ..Entry::default() };
        self.book.write(&key, Some(entry))?;
        if let Some(vni) = network["vni"].as_u64() {
            told.insert("vni".to_owned(), vni.to_string().into());
        }
        Ok(json!({ "Options": told }))
    }

    /// Has a network go that was allocated here. Containers may still be about to end on other hosts.
    pub(super) fn free_network(&self, request: &OfNetwork) -> Result<Value, String> {
        let key = format!("{ALLOCATED}{}", request.network);
        if let Some(entry) = self.book.find(&key) {
            self.book.write(&format!("{FREED}{}", request.network), Some(entry))?;
            self.book.write(&key, None)?;
        }
        Ok(json!({}))
    }

    /// Removes those freed networks that are meant, by their names.
    ///
    /// # Errors
    ///
    /// Why one of them stays.
    pub(super) async fn remove_freed(&self, is_meant: impl Fn(&str) -> bool) -> Result<(), String> {
        let _removing = self.removing.lock().await;
        let mut done = Ok(());
        for (key, Entry { name, .. }) in self.book.with(FREED) {
            if is_meant(&name) {
                match self.remove("networks", &name).await {
                    Ok(()) => self.book.write(&key, None)?,
                    Err(why) => done = Err(why),
                }
            }
        }
        done
    }

    /// Notes which of heddle's networks one of the swarm's is. Hosts that are in no cluster make it themselves.
    pub(super) async fn enter_network(&self, request: &CreateNetwork) -> Result<Value, String> {
        let body = options::network(request)?;
        let name = body["name"].as_str().unwrap_or_default().to_owned();
        let has_veths = options::has_veths(request)?;
        let entry = |is_made| Some(Entry { name: name.clone(), is_made, has_veths });
        if let Some(there) = self.find("networks", &name).await? {
            if body["internal"] == true && there["internal"] != true {
                return Err(
                    "say `--opt internal` beside `--internal`, which a swarm does not tell in time"
                        .to_owned(),
                );
            }
            if self.book.find(&request.network) != entry(true) {
                self.book.write(&request.network, entry(false))?;
            }
        } else {
            // Beforehand, so that it is known whose the network is.
            self.book.write(&request.network, entry(true))?;
            if let Err(why) = self.ask(Method::POST, "/v1/networks", Some(&body)).await {
                self.book.write(&request.network, None)?;
                return Err(why);
            }
        }
        Ok(json!({}))
    }
}

/// Whether a network is what is asked for, or was when another manager asked.
fn is_same(there: &Value, asked: &Value) -> bool {
    let subnets =
        |network: &Value| list::<IpNet>(&network["subnets"]).into_iter().collect::<BTreeSet<_>>();
    let is_numbered = asked.get("vni").is_none_or(|vni| there["vni"] == *vni);
    let is_sealed = |network: &Value| network["encrypted"] == true;
    there["driver"] == asked["driver"]
        && is_numbered
        && is_sealed(there) == is_sealed(asked)
        && subnets(there) == subnets(asked)
}
