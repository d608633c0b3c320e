//! The fuzz target `plugins`: requests of Docker, CNI runtimes and netavark to a daemon in this
//! process, whose state is checked after each. It needs root, and runs in its own network and mount
//! namespaces.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::rc::Rc;
use std::sync::mpsc;
use std::{fs, thread};

use api::Api;
use base::unix_socket::Socket;
use config::service::BackendTarget;
use daemon::Daemon;
use ipnet::IpNet;
use model::Origin;
use model::objects::Model;
use netdev::netns::{self, Netns};
use nix::sched::{CloneFlags, unshare};
use plugins::fuzz::{Effect, FrontEnds};
use rustix::mount::{MountFlags, MountPropagationFlags, mount, mount_change};
use tokio::sync::mpsc::{UnboundedReceiver, unbounded_channel};
use tokio::task::{LocalSet, spawn_local};

const RUN_DIR: &str = "/run/plugins";
const API_SOCKET: &str = "/run/plugins/heddle.sock";
/// The daemon's configuration. It names an existing device as the egress device, which keeps the
/// daemon from changing the host's network stack.
const DAEMON_TOML: &str = "[host]\nstate = \"/run/plugins/state\"\napi = \"/run/plugins/heddle.sock\"\n\
                      memory = \"64MiB\"\noffload = \"off\"\n\
                      [outside]\ndevice = \"lo\"\nsubnets = []\nmasquerade = false\n";
const MAX_REQUESTS: usize = 16;

/// The objects that were created through the API.
#[derive(Debug, PartialEq)]
struct Objects {
    networks: BTreeMap<String, Vec<IpNet>>,
    /// The network and the addresses of each endpoint, by name.
    endpoints: BTreeMap<String, (String, Vec<IpNet>)>,
    services: BTreeMap<String, Vec<BackendTarget>>,
}

/// Sends the requests of a script, and returns their results. A request is two lines: its
/// [target](FrontEnds::call) and its JSON body. Panics if the daemon's state is inconsistent,
/// contradicts a reply, or differs after a restart.
pub fn run_plugin_requests(script: &str) -> Vec<Result<Effect, String>> {
    let lines: Vec<_> = script.lines().collect();
    let run_requests = || {
        hide_host_files();
        let container = Netns::create("container").unwrap();
        let (results, final_objects) = with_daemon(|objects| {
            let front_ends =
                FrontEnds::open(API_SOCKET.as_ref(), RUN_DIR.as_ref(), container.path());
            let call = |request: &[&str]| {
                let old_objects = objects();
                let result = front_ends.call(request[0], request.get(1).unwrap_or(&""));
                objects().assert_consistent(&old_objects, &result);
                result
            };
            (lines.chunks(2).take(MAX_REQUESTS).map(call).collect(), objects())
        });
        assert_eq!(with_daemon(|objects| objects()), final_objects, "after a restart");
        results
    };
    netns::isolated(run_requests).expect("it needs root")
}

/// Mounts empty directories for state and BPF pins, visible only to this thread and the threads
/// that it starts.
fn hide_host_files() {
    unshare(CloneFlags::CLONE_NEWNS).unwrap();
    mount_change("/", MountPropagationFlags::PRIVATE | MountPropagationFlags::REC).unwrap();
    for directory in ["/run", "/sys/fs/bpf"].into_iter().filter(|path| Path::new(path).is_dir()) {
        mount("tmpfs", directory, "tmpfs", MountFlags::empty(), None).unwrap();
    }
    fs::create_dir(RUN_DIR).unwrap();
    fs::write(Path::new(RUN_DIR).join("heddle.toml"), DAEMON_TOML).unwrap();
}

/// Runs a daemon on another thread while `work` executes. `work` gets a function that returns the
/// daemon's current objects.
fn with_daemon<T>(work: impl FnOnce(&dyn Fn() -> Objects) -> T) -> T {
    let ((request_tx, requests), (reply_tx, replies)) = (unbounded_channel(), mpsc::channel());
    thread::scope(move |scope| {
        scope.spawn(move || run_daemon(requests, &reply_tx));
        let fetch_objects = || {
            request_tx.send(()).unwrap();
            replies.recv().unwrap()
        };
        // Waits for the daemon to start: its API socket exists once it has answered this first
        // query.
        fetch_objects();
        let result = work(&fetch_objects);
        drop(request_tx);
        result
    })
}

fn run_daemon(mut requests: UnboundedReceiver<()>, reply_tx: &mpsc::Sender<Objects>) {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    LocalSet::new().block_on(&runtime, async {
        let daemon = Daemon::start(&Path::new(RUN_DIR).join("heddle.toml")).unwrap();
        let daemon = Rc::new(RefCell::new(daemon));
        let socket = Socket::bind(Path::new(API_SOCKET), None).unwrap();
        spawn_local(Api::new(Rc::clone(&daemon)).serve(socket, Rc::default()));
        while requests.recv().await.is_some() {
            reply_tx
                .send(Objects::from_model(daemon.borrow().switch().inventory.objects()))
                .unwrap();
        }
    });
}

impl Objects {
    fn from_model(model: &Model) -> Self {
        let networks = model.networks.values().filter(|network| network.origin == Origin::Api);
        let networks = networks.map(|network| &network.spec).map(|spec| {
            (spec.name.clone(), spec.subnets.iter().map(|subnet| subnet.prefix).collect())
        });
        let endpoints = model.endpoints.values().filter(|object| object.origin == Origin::Api);
        let endpoints = endpoints.map(|object| {
            (object.spec.name.clone(), (object.spec.network.clone(), object.addresses.clone()))
        });
        let services = model.services.values().map(|service| &service.spec).map(|spec| {
            (
                spec.name.clone(),
                spec.backends.iter().map(|backend| backend.target.clone()).collect(),
            )
        });
        Self {
            networks: networks.collect(),
            endpoints: endpoints.collect(),
            services: services.collect(),
        }
    }

    /// Checks that the daemon's objects are consistent, and agree with the result of the last
    /// request.
    fn assert_consistent(&self, before: &Self, result: &Result<Effect, String>) {
        let mut used_addresses = BTreeSet::new();
        for (name, (network, addresses)) in &self.endpoints {
            for address in addresses {
                let is_unique = used_addresses.insert((network, address.addr()));
                assert!(is_unique, "{address} is used twice: {self:?}");
                assert!(self.networks[network].contains(&address.trunc()), "{name}: {self:?}");
            }
        }
        for backend in self.services.values().flatten() {
            let exists = |name| self.endpoints.contains_key(name);
            std::assert_matches!(backend, BackendTarget::Endpoint(name) if exists(name));
        }
        match result {
            Ok(Effect::Attached(name)) => assert!(self.endpoints.contains_key(name), "{self:?}"),
            Ok(Effect::Detached(name)) => assert!(!self.endpoints.contains_key(name), "{self:?}"),
            Ok(Effect::Other) => {}
            Err(error) => {
                let created_nothing =
                    self.endpoints.keys().all(|name| before.endpoints.contains_key(name))
                        && self.services.keys().all(|name| before.services.contains_key(name));
                assert!(created_nothing && !error.is_empty(), "`{error}` has left {self:?}");
            }
        }
    }
}
