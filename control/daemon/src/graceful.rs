//! Changes that remove services, and first wait until the ends of their connections are reset.
//!
//! Each runs as a task of the current [`LocalSet`](tokio::task::LocalSet), so it completes even if
//! its handle is dropped. Its result is `None` if the daemon has stopped or been upgraded meanwhile.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::rc::Rc;

use config::Config;
use tokio::task::{JoinHandle, spawn_local};
use tokio::time::sleep_until;

use crate::{Daemon, Error, Kind, Reloaded};

/// A change that is in progress.
pub type Pending<T> = JoinHandle<Option<Result<T, Error>>>;

/// [`Daemon::remove`] for a service.
pub fn remove_service(daemon: &Rc<RefCell<Daemon>>, name: &str) -> Pending<()> {
    let name = name.to_owned();
    let is_removable = daemon.borrow().editable_body(Kind::Service, &name).is_ok();
    let services = is_removable.then(|| name.clone()).into_iter().collect();
    after_closing(daemon, services, move |daemon| daemon.remove(Kind::Service, &name))
}

/// [`reload`](crate::reload::reload).
pub fn reload(daemon: &Rc<RefCell<Daemon>>) -> Pending<Reloaded> {
    let services = services_removed_by_file(&daemon.borrow()).unwrap_or_default();
    after_closing(daemon, services, crate::reload::reload)
}

/// `None` if the file is invalid, or still has all of its services.
fn services_removed_by_file(daemon: &Daemon) -> Option<BTreeSet<String>> {
    let Daemon { path, local, cluster, .. } = daemon;
    local.config().services.first()?;
    let (config, routings) = Config::load_with_routing(path).ok()?;
    let names: BTreeSet<_> = config.services.iter().map(|service| &service.name).collect();
    local.config().services.iter().find(|service| !names.contains(&service.name))?;
    let objects = cluster.objects_for(local, &config);
    local.services_removed_by(&cluster.state, &config, &routings, &objects)
}

fn after_closing<T: 'static>(
    daemon: &Rc<RefCell<Daemon>>,
    services: BTreeSet<String>,
    change: impl FnOnce(&mut Daemon) -> Result<T, Error> + 'static,
) -> Pending<T> {
    let daemon = Rc::downgrade(daemon);
    let running = move || daemon.upgrade().filter(|daemon| !daemon.borrow().has_handed_over);
    spawn_local(async move {
        loop {
            let waiting = running()?.borrow_mut().local.close_services(&services);
            let Some(due) = waiting.into_values().min() else { break };
            sleep_until(due.into()).await;
        }
        let daemon = running()?;
        let daemon = &mut *daemon.borrow_mut();
        let result = change(daemon);
        daemon.local.reopen_services(&services);
        Some(result)
    })
}
