//! A client of each node's published port, which records the result of every request.

use std::sync::{Arc, Mutex, Weak};

use super::*;
use crate::swarm_setup::request_page;

const INTERVAL: Duration = Duration::from_millis(100);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
/// The number of consecutive successful requests that show that a node works.
const REQUIRED_SUCCESSES: usize = 20;
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(180);

/// The start time of each request, and the ID of the task that served it or the error.
type Log = Mutex<Vec<(Instant, io::Result<String>)>>;

/// One background HTTP client per swarm node. Dropping this stops them.
pub(super) struct Clients([Arc<Log>; 3]);

impl Clients {
    pub(super) fn start(router: &Netns) -> Self {
        Self(HOSTS.map(|host| {
            let (log, netns) = (Arc::default(), router.reopen());
            let server = format!("{}:8080", address(host)).parse().unwrap();
            let weak_log = Arc::downgrade(&log);
            thread::spawn(move || request_loop(&netns, server, &weak_log));
            log
        }))
    }

    /// Waits until new requests to each of the hosts succeed, and reach exactly these tasks.
    pub(super) fn wait_for(&self, hosts: &[usize], tasks: impl Fn() -> Option<BTreeSet<String>>) {
        let started = Instant::now();
        within("every node serves all tasks", RECOVERY_TIMEOUT, || {
            thread::sleep(5 * INTERVAL);
            let tasks = tasks()?;
            let serves_all_tasks = |host: &usize| {
                let log = self.0[*host].lock().unwrap();
                let recent_results =
                    log.iter().rev().take(REQUIRED_SUCCESSES).filter(|(time, _)| *time > started);
                let replying_tasks: Vec<_> =
                    recent_results.filter_map(|(_, task)| task.as_ref().ok()).collect();
                replying_tasks.len() == REQUIRED_SUCCESSES
                    && BTreeSet::from_iter(replying_tasks).into_iter().eq(&tasks)
            };
            hosts.iter().all(serves_all_tasks).then_some(())
        });
    }

    /// The failed requests to `hosts` that started after `since`, each with its delay from `since`
    /// and its error.
    pub(super) fn failures(&self, hosts: &[usize], since: Instant) -> Vec<(Duration, String)> {
        let mut failures = Vec::new();
        for host in hosts {
            for (time, result) in self.0[*host].lock().unwrap().iter() {
                if let (Some(delay), Err(error)) = (time.checked_duration_since(since), result) {
                    failures.push((delay, format!("host {host}: {error}")));
                }
            }
        }
        failures
    }
}

fn request_loop(netns: &Netns, server: SocketAddr, log: &Weak<Log>) {
    while let Some(log) = log.upgrade() {
        let started = Instant::now();
        let page = netns.connect_tcp(server, REQUEST_TIMEOUT).and_then(request_page);
        log.lock().unwrap().push((started, page.map(|(task, _)| task)));
        thread::sleep(INTERVAL);
    }
}
