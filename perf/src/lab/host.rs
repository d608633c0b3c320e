//! Creates containers as network namespaces, and removes everything a lab created when it is
//! dropped.
//!
//! Names have the form `hdl-PID-START_SECONDS-NUMBER-NAME`, with the pid and start time of the
//! owning process. A new lab can therefore remove the leftovers of a killed one without touching a
//! running one.

use std::collections::BTreeSet;
use std::fs;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use netdev::netlink::{self, Link, Netlink};
use netdev::netns::{self, Netns};
use netdev::xdp;
use rustix::process::Signal;

use super::bridge::index_of;
use super::network::DEVICE;
use super::process::{self, Identity};
use super::traffic::ping::until_answered;
use super::{Error, Result};
use crate::cancel::Cancel;

const LAB_PREFIX: &str = "hdl";
const KILL_TIMEOUT: Duration = Duration::from_secs(5);

/// The owner of a lab's resources. Dropping it removes its namespaces and files, and kills the
/// processes that it recorded.
#[derive(Debug)]
pub struct Lab {
    prefix: String,
    directory: PathBuf,
    cancel: Cancel,
    /// Whether scenarios take a single short measurement instead of several.
    pub(super) is_quick: bool,
    card_queues: u32,
}

impl Lab {
    /// Creates an empty lab, after removing the leftovers of labs whose process has exited.
    ///
    /// # Errors
    /// [`Error::File`] if its directory can't be made; [`Error::NeedsRoot`].
    pub fn new(cancel: Cancel) -> Result<Self> {
        static NEXT_NUMBER: AtomicU32 = AtomicU32::new(0);
        if !rustix::process::geteuid().is_root() {
            return Err(Error::NeedsRoot);
        }
        remove_leftovers();
        let owner = Identity::own().ok_or(Error::NoProc)?;
        let number = NEXT_NUMBER.fetch_add(1, Ordering::Relaxed);
        let prefix = format!("{LAB_PREFIX}-{}-{}-{number}", owner.pid, owner.start);
        let directory = std::env::temp_dir().join(&prefix);
        fs::create_dir(&directory).map_err(|e| Error::file_io("create", &directory, e))?;
        Ok(Self { prefix, directory, cancel, is_quick: false, card_queues: 1 })
    }

    /// The queues of each veth that stands in for a host's card.
    pub fn card_queues(&self) -> u32 {
        self.card_queues
    }

    /// Sets [`Lab::card_queues`] for the hosts that are created later.
    pub fn set_card_queues(&mut self, count: u32) {
        self.card_queues = count;
    }

    /// Creates a container. Its namespace's name is the lab's prefix and `name`.
    ///
    /// # Errors
    /// [`Error::Netns`], for example if the lab has a container of this name.
    pub fn container(&self, name: &str) -> Result<Container> {
        self.container_in_netns(name, name)
    }

    /// Creates the container `name` in a new network namespace that is named after `netns`.
    pub(crate) fn container_in_netns(&self, name: &str, netns: &str) -> Result<Container> {
        let netns_name = format!("{}-{netns}", self.prefix);
        Ok(Container { name: name.to_owned(), netns: Netns::create(&netns_name)?, netns_name })
    }

    /// Creates the containers `NAME-1`, `NAME-2` and so on.
    pub(crate) fn containers(&self, name: &str, count: usize) -> Result<Vec<Container>> {
        (1..=count).map(|number| self.container(&format!("{name}-{number}"))).collect()
    }

    pub(crate) fn two_containers(&self, name: &str) -> Result<[Container; 2]> {
        Ok([self.container(&format!("{name}-1"))?, self.container(&format!("{name}-2"))?])
    }

    pub(crate) fn wait_until_running<'a>(
        &self,
        device: &str,
        containers: impl IntoIterator<Item = &'a Container>,
    ) -> Result<()> {
        containers.into_iter().try_for_each(|container| {
            container.wait_until_running(device, netlink::TIMEOUT, &self.cancel).map(drop)
        })
    }

    /// A directory for files of the lab.
    pub fn directory(&self) -> &Path {
        &self.directory
    }

    /// The cancellation flag, which ends this lab early.
    pub fn cancel(&self) -> &Cancel {
        &self.cancel
    }

    /// Records a process, so that it is killed with the lab, or after a crash by the next lab.
    pub fn record(&self, process: Identity) -> Result<()> {
        let path = self.directory.join(format!("{}.pid", process.pid));
        // The rename ensures that a pid file is complete, even if the lab is killed here.
        let partial = path.with_extension("partial");
        super::write_file(&partial, &process.start.to_string())?;
        fs::rename(&partial, &path).map_err(|error| Error::file_io("write", &path, error))
    }
}

impl Drop for Lab {
    fn drop(&mut self) {
        remove_lab(&self.prefix, &self.directory);
    }
}

/// A container: a network namespace with a name.
#[derive(Debug)]
pub struct Container {
    name: String,
    netns_name: String,
    netns: Netns,
}

impl Container {
    /// A container whose network namespace another program has created.
    pub(crate) fn open(name: &str, netns: &Path) -> Result<Self> {
        let netns_name = netns.display().to_string();
        Ok(Self { name: name.to_owned(), netns_name, netns: Netns::open(netns)? })
    }

    /// The container's name within the lab.
    pub fn name(&self) -> &str {
        &self.name
    }

    /// The name of its namespace, for `ip netns` and heddle's configuration.
    pub fn netns_name(&self) -> &str {
        &self.netns_name
    }

    /// The name of the private network namespace (`host.netns`) for a heddle daemon that runs in
    /// this container.
    pub fn own_netns(&self) -> String {
        format!("{}-own", self.netns_name)
    }

    /// The container's network namespace.
    pub fn netns(&self) -> &Netns {
        &self.netns
    }

    /// Runs `work` with an rtnetlink socket in the container.
    pub fn netlink<R: Send>(
        &self,
        work: impl FnOnce(&mut Netlink) -> Result<R, netlink::Error> + Send,
    ) -> Result<R> {
        Ok(self.netns.run(|| work(&mut Netlink::open()?))??)
    }

    /// Runs `work` with an rtnetlink socket and the device's [index](index_of).
    pub(crate) fn with_device(
        &self,
        device: &str,
        work: impl FnOnce(&mut Netlink, u32) -> Result<(), netlink::Error> + Send,
    ) -> Result<()> {
        self.netlink(|netlink| {
            let index = index_of(netlink, device)?;
            work(netlink, index)
        })
    }

    /// A device's attributes, which are all zero for a missing device.
    pub(crate) fn link(&self, device: &str) -> Result<Link> {
        Ok(self.netlink(|netlink| netlink.link(device))?.unwrap_or_default())
    }

    /// Creates a veth pair between `device` in this container and [`DEVICE`] in `peer`, and sets
    /// `device` up.
    pub(crate) fn add_veth(&self, device: &str, peer: &Self) -> Result<()> {
        self.netlink(|netlink| netlink.add_veth(device, DEVICE, 1, Some(peer.netns())))?;
        self.with_device(device, Netlink::set_up)
    }

    pub(crate) fn add_default_route(&self, device: &str, gateway: IpAddr) -> Result<()> {
        self.with_device(device, |netlink, index| netlink.add_default_route(gateway, index))
    }

    /// Runs `program` in the container once for each argument list in `lines`. Lists are separated
    /// by "; ", and arguments by spaces.
    pub(crate) fn run(&self, program: &str, lines: &str) -> Result<()> {
        let run_line = |line: &str| process::run(Command::new(program).args(line.split(' ')));
        self.netns.run(|| lines.split("; ").try_for_each(run_line))?
    }

    /// Waits until a device in the container is running and has carrier.
    ///
    /// # Errors
    /// [`Error::NotRunning`] after `within`; [`Error::Cancelled`].
    pub fn wait_until_running(
        &self,
        device: &str,
        within: Duration,
        cancel: &Cancel,
    ) -> Result<Link> {
        cancel.check()?;
        let mut link = Link::default();
        // Polling is simpler than a netlink subscription for this short wait.
        let is_running = cancel.wait_until(Duration::from_millis(2), within, &mut || {
            link = self.link(device)?;
            Ok(link.running && link.carrier)
        })?;
        let (container, device) = (self.name.clone(), device.to_owned());
        if is_running { Ok(link) } else { Err(Error::NotRunning { container, device, within }) }
    }

    /// Writes a sysctl of the container's namespace. `key` is a path below `/proc/sys/net`.
    pub(crate) fn set_sysctl(&self, key: &str, value: &str) -> Result<()> {
        self.netns.run(|| super::write_file(&Path::new("/proc/sys/net").join(key), value))?
    }

    pub(crate) fn load_nft_rules(&self, rules: &str) -> Result<()> {
        process::require_program("nft")?;
        self.netns.run(|| process::run(Command::new("nft").arg(rules)))?
    }

    /// Disables IPv6 on devices that are created later, so that they send no packets of their own.
    pub(crate) fn disable_ipv6(&self) -> Result<()> {
        self.set_sysctl("ipv6/conf/default/disable_ipv6", "1")
    }

    pub(crate) fn time_to_reply(
        &self,
        address: IpAddr,
        within: Duration,
        cancel: &Cancel,
    ) -> Result<Duration> {
        let delay = until_answered(&self.netns, address, within, cancel)?;
        delay.ok_or_else(|| Error::Unreachable { host: self.name.clone(), address, within })
    }

    /// The MAC address of `address` in the container's ARP table, as the kernel prints it.
    pub(crate) fn arp_lookup(&self, address: IpAddr) -> Result<Option<String>> {
        let read_arp_table =
            || std::fs::read_to_string("/proc/thread-self/net/arp").unwrap_or_default();
        let (table, address) = (self.netns().run(read_arp_table)?, address.to_string());
        let entry = table.lines().find(|line| line.split(' ').next() == Some(&address));
        Ok(entry.and_then(|line| line.split_whitespace().nth(3)).map(str::to_owned))
    }
}

/// Removes namespaces, files and recorded processes of labs whose process is gone.
pub fn remove_leftovers() {
    let names = [file_names(Path::new(netns::RUN_DIR)), file_names(&std::env::temp_dir())].concat();
    for prefix in BTreeSet::from_iter(names.iter().filter_map(|name| dead_lab_prefix(name))) {
        remove_lab(prefix, &std::env::temp_dir().join(prefix));
    }
}

/// Removes one lab's resources. Whatever cannot be removed is left for the next lab.
fn remove_lab(prefix: &str, directory: &Path) {
    let processes =
        file_names(directory).into_iter().filter_map(|name| read_pid_file(directory, &name));
    // Comparing the start time avoids killing another process that has reused the pid.
    let processes = Vec::from_iter(processes.filter(|process| process.is_alive()));
    for process in &processes {
        process::send_signal(process.pid, Signal::KILL);
    }
    // A killed process finishes its current system call, which may create a file or a namespace.
    for process in &processes {
        let _ = process::wait_for_exit(process.pid, KILL_TIMEOUT);
    }
    let name_prefix = format!("{prefix}-");
    let lab_names_in =
        |path: &Path| file_names(path).into_iter().filter(|name| name.starts_with(&name_prefix));
    for name in lab_names_in(Path::new(netns::RUN_DIR)) {
        let _ = Netns::remove(name);
    }
    let [files, arrays] = [xdp::TABLES, xdp::BPFFS_TABLES_DIR].map(Path::new);
    for pins in [&Path::new(xdp::MOUNT_POINT).join(xdp::OURS), files, arrays] {
        for name in lab_names_in(pins) {
            let _ = fs::remove_dir_all(pins.join(name));
        }
    }
    let _ = fs::remove_dir_all(directory);
}

/// Reads a file `PID.pid` that [`Lab::record`] has written; `None` for any other file.
fn read_pid_file(directory: &Path, file: &str) -> Option<Identity> {
    let pid = file.strip_suffix(".pid")?.parse().ok()?;
    Some(Identity { pid, start: fs::read_to_string(directory.join(file)).ok()?.parse().ok()? })
}

/// Returns the lab prefix of a namespace or file name, if the process that created that lab has
/// exited.
fn dead_lab_prefix(name: &str) -> Option<&str> {
    let prefix = name.match_indices('-').nth(3).map_or(name, |(end, _)| &name[..end]);
    let [LAB_PREFIX, pid, start, number] = Vec::from_iter(prefix.split('-'))[..] else {
        return None;
    };
    let owner = Identity { pid: pid.parse().ok()?, start: start.parse().ok()? };
    (number.parse::<u32>().is_ok() && !owner.is_alive()).then_some(prefix)
}

fn file_names(directory: &Path) -> Vec<String> {
    let entries = fs::read_dir(directory).into_iter().flatten().flatten();
    entries.filter_map(|entry| entry.file_name().into_string().ok()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::process::Stdio;

    #[test]
    fn dropping_a_lab_removes_its_namespaces_and_files() {
        netdev::require_root!();
        let lab = Lab::new(Cancel::new()).unwrap();
        let name = lab.container("one").unwrap().netns_name().to_owned();
        let directory = lab.directory().to_owned();
        fs::write(directory.join("file"), "text").unwrap();
        assert!(netns::identity_of(&name).is_ok() && directory.exists());
        remove_leftovers();
        assert!(netns::identity_of(&name).is_ok() && directory.exists(), "its owner is alive");
        drop(lab);
        assert!(netns::identity_of(&name).is_err() && !directory.exists());
    }

    #[test]
    fn cleanup_removes_a_dead_labs_namespaces_and_processes_but_no_others() {
        netdev::require_root!();
        let mut child = Command::new("cat").stdin(Stdio::piped()).spawn().unwrap();
        let owner = Identity::of(child.id()).unwrap();
        let prefix = format!("{LAB_PREFIX}-{}-{}-0", owner.pid, owner.start);
        let (lab_netns, other_netns) =
            (format!("{prefix}-web-1"), format!("hdlx-{}", std::process::id()));
        Netns::create(&lab_netns).unwrap();
        Netns::create(&other_netns).unwrap();
        let directory = std::env::temp_dir().join(&prefix);
        fs::create_dir(&directory).unwrap();
        let mut orphan = Command::new("cat").stdin(Stdio::piped()).spawn().unwrap();
        let orphan_identity = Identity::of(orphan.id()).unwrap();
        let pid_file = directory.join(format!("{}.pid", orphan.id()));
        fs::write(pid_file, orphan_identity.start.to_string()).unwrap();
        // Kill the owning process only now, so that clean-ups by concurrent tests cannot have
        // removed its resources earlier.
        child.kill().unwrap();
        child.wait().unwrap();

        remove_leftovers();
        let status = orphan.wait().unwrap();
        let other_identity = netns::identity_of(&other_netns);
        Netns::remove(&other_netns).unwrap();
        assert!(!status.success() && !directory.exists());
        assert!(netns::identity_of(&lab_netns).is_err() && other_identity.is_ok());
    }

    #[test]
    fn only_well_formed_lab_names_are_treated_as_leftovers() {
        for name in ["hdl-1-x-0-a", "hdl-999999-1", "web-1", "hdl", "xhdl-999999999-1-0-a"] {
            assert_eq!(dead_lab_prefix(name), None, "{name}");
        }
        assert_eq!(dead_lab_prefix("hdl-1-1-0-a-b"), Some("hdl-1-1-0"));
        assert_eq!(dead_lab_prefix("hdl-1-1-0"), Some("hdl-1-1-0"));
    }
}
