//! Starts and stops the API server's task on the control thread.

use std::cell::RefCell;
use std::os::fd::OwnedFd;
use std::rc::Rc;

use api::Api;
use base::unix_socket::access::AllowedClients;
use base::unix_socket::{Socket, grant_read_only_access};
use daemon::hot_restart::UpgradeRequest;
use daemon::{Daemon, ShutdownMode};
use switch::SwitchError;
use tokio::sync::Notify;
use tokio::sync::mpsc::{UnboundedReceiver, unbounded_channel};
use tokio::task::{JoinHandle, spawn_local};

use super::RunError;

pub(super) struct ApiServer {
    pub(super) daemon: Rc<RefCell<Daemon>>,
    stop: Rc<Notify>,
    task: JoinHandle<Socket>,
    /// A duplicate of the listening socket, for a hot restart.
    pub(super) socket: OwnedFd,
    pub(super) upgrade_requests: UnboundedReceiver<UpgradeRequest>,
}

impl ApiServer {
    /// Serves the API, on the socket `inherited` from the old process if there is one.
    pub(super) fn start(daemon: Daemon, inherited: Option<OwnedFd>) -> Result<Self, RunError> {
        let clients = AllowedClients::of_host(&daemon.host_config().viewers);
        let path = &daemon.host_config().api;
        let listener = match inherited {
            Some(socket) => {
                grant_read_only_access(&clients, path);
                Socket::taken_over(path, socket)?
            }
            None => Socket::bind(path, Some(&clients))?,
        };
        let socket =
            listener.copy().map_err(|e| RunError::System("duplicating the API socket", e))?;
        let daemon = Rc::new(RefCell::new(daemon));
        let stop = Rc::new(Notify::new());
        let (requests, upgrade_requests) = unbounded_channel();
        let api = Api::new(Rc::clone(&daemon)).with_upgrades(requests);
        let task = spawn_local(api.serve(listener, Rc::clone(&stop)));
        Ok(Self { daemon, stop, task, socket, upgrade_requests })
    }

    pub(super) async fn close(self, mode: ShutdownMode) -> Result<(), RunError> {
        if mode != ShutdownMode::Succeeded {
            self.daemon.borrow_mut().switch_mut().withdraw_vip_routes();
        }
        if mode == ShutdownMode::Detach {
            self.daemon.borrow_mut().switch_mut().remove_devices()?;
        }
        self.stop.notify_one();
        let socket = self.task.await;
        if mode == ShutdownMode::Leave {
            self.daemon.borrow_mut().switch_mut().host_network.flush_conntrack();
            self.daemon.borrow_mut().flush_record_cache();
            // Finish the packets that have left the kernel's queues. The others wait there for the
            // next process.
            self.daemon.borrow().switch().plane.pause().map_err(SwitchError::from)?;
            self.daemon.borrow().switch().plane.admit_waiting_flows();
            self.daemon.borrow_mut().store_sas();
        }
        drop((self.daemon, self.socket));
        tracing::info!("stopped");
        match socket {
            Ok(socket) if mode == ShutdownMode::Succeeded => socket.leave(),
            // Close the API socket last: a client that waits for that may immediately start a new
            // daemon on the same state directory.
            socket => drop(socket),
        }
        if mode == ShutdownMode::Failed { Err(RunError::Failed) } else { Ok(()) }
    }
}
