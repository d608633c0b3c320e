//! Graceful changes: before a service or one of its ports is removed, the clients and backends of
//! its connections are sent resets.
//!
//! Each change runs as a task of the current [`LocalSet`](tokio::task::LocalSet), so it completes
//! even if its handle is dropped. Its result is `None` if the daemon has stopped or been upgraded
//! meanwhile.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::rc::Rc;
use std::time::Duration;

use config::Configuration;
use model::Stored;
use serde_json::Value;
use switch::compile::NextServices;
use tokio::task::{JoinHandle, spawn_local};
use tokio::time::sleep_until;

use crate::port_conflicts::check_ports;
use crate::reload::notifying_systemd;
use crate::{Daemon, Error, Kind, Reloaded};

/// The task handle of a graceful change that is in progress.
pub type Pending<T> = JoinHandle<Option<Result<T, Error>>>;

/// Removes a service with [`Daemon::remove`], after resetting its connections.
pub fn remove_service(daemon: &Rc<RefCell<Daemon>>, name: &str) -> Pending<()> {
    let name = name.to_owned();
    let is_removable = daemon.borrow().editable_body(Kind::Service, &name).is_ok();
    let services = is_removable.then(|| (name.clone(), None)).into_iter().collect();
    after_connection_resets(daemon, services, move |daemon| daemon.remove(Kind::Service, &name))
}

/// Updates a service with [`Daemon::update`], after resetting the connections of the ports that it
/// loses.
pub fn update_service(daemon: &Rc<RefCell<Daemon>>, name: &str, patch: Value) -> Pending<()> {
    let next_spec = service_with_fewer_ports(&daemon.borrow(), name, &patch);
    let name = name.to_owned();
    let services = next_spec.map(|next| (name.clone(), Some(next))).into_iter().collect();
    after_connection_resets(daemon, services, move |daemon| {
        daemon.update(Kind::Service, &name, patch)
    })
}

/// Calls [`Daemon::reload_with`], after resetting the connections of the services and ports that
/// the file removes.
pub fn reload(daemon: &Rc<RefCell<Daemon>>, timeout: Option<Duration>) -> Pending<Reloaded> {
    let services = services_closed_by_file(&daemon.borrow(), timeout).unwrap_or_default();
    after_connection_resets(daemon, services, move |daemon| {
        notifying_systemd(|| daemon.reload_with(timeout))
    })
}

/// Returns to the configuration before an unconfirmed reload, in the same way. Call it at
/// [`Daemon::next_rollback`].
pub fn roll_back(daemon: &Rc<RefCell<Daemon>>) -> Pending<()> {
    let planned = daemon.borrow_mut().plan_rollback().and_then(Result::ok);
    let services = planned.map(|planned| daemon.borrow().local.services_closed_by(&planned));
    after_connection_resets(daemon, services.unwrap_or_default(), |daemon| {
        notifying_systemd(|| daemon.roll_back())
    })
}

/// The service as `patch` would leave it, if that removes a port or address; `None` if it does not,
/// or the update will be refused.
fn service_with_fewer_ports(
    daemon: &Daemon,
    name: &str,
    patch: &Value,
) -> Option<config::ServiceConfig> {
    ["ports", "vip", "mode"].into_iter().find_map(|key| patch.get(key))?;
    let Daemon { local, cluster, .. } = daemon;
    let mut body = daemon.editable_body(Kind::Service, name).ok()?.clone();
    Kind::Service.apply_patch(&mut body, patch.clone()).ok()?;
    cluster.shared().allocate_vip(local, &mut body).ok()?;
    let new_spec = config::ServiceConfig::from_json(body.clone()).ok();
    let new_spec = new_spec.filter(|next| local.switch.loses_ports(next))?;
    let object = Stored::Service(body);
    check_ports(local.model(), &object).ok()?;
    local.check_plan(&cluster.state, Kind::Service, name, object).ok().map(|()| new_spec)
}

/// The services that a reload would remove or take ports from; `None` if there are none or the
/// configuration file is invalid.
fn services_closed_by_file(daemon: &Daemon, timeout: Option<Duration>) -> Option<NextServices> {
    let Daemon { config_path, local, rollback, .. } = daemon;
    local.config().services.first()?;
    let config = Configuration::load(config_path).ok()?;
    rollback.check_state_directory(&config, timeout).ok()?;
    let names: BTreeSet<_> = config.services.iter().map(|service| &service.name).collect();
    let removes_service =
        local.config().services.iter().any(|service| !names.contains(&service.name));
    if !removes_service && !config.services.iter().any(|service| local.switch.loses_ports(service))
    {
        return None;
    }
    Some(local.services_closed_by(&daemon.plan_reload(config).ok()?))
}

fn after_connection_resets<T: 'static>(
    daemon: &Rc<RefCell<Daemon>>,
    services: NextServices,
    change: impl FnOnce(&mut Daemon) -> Result<T, Error> + 'static,
) -> Pending<T> {
    let daemon = Rc::downgrade(daemon);
    let live_daemon = move || daemon.upgrade().filter(|daemon| !daemon.borrow().has_handed_over);
    spawn_local(async move {
        loop {
            let deadlines = live_daemon()?.borrow_mut().local.close_services(&services);
            let Some(due) = deadlines.into_values().min() else { break };
            sleep_until(due.into()).await;
        }
        let daemon = live_daemon()?;
        let daemon = &mut *daemon.borrow_mut();
        let result = change(daemon);
        daemon.local.reopen_services(&services.into_keys().collect());
        Some(result)
    })
}
