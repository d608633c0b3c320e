//! The sysctls that enable IP forwarding, and whether other programs depend on them.

use std::collections::BTreeMap;
use std::{fs, io};

use netdev::netlink::nftables::{Attributes, Expression, Nftables};

/// The sysctls of the calling thread's network namespace.
const SYSCTL_ROOT: &str = "/proc/sys/net";

/// The values that sysctls had before heddle changed them, keyed by their path relative to
/// [`SYSCTL_ROOT`].
pub(crate) type SavedSysctls = BTreeMap<String, String>;

/// The sysctl that enables forwarding of an IP version.
pub(crate) const fn sysctl_path(is_v4: bool) -> &'static str {
    if is_v4 { "ipv4/ip_forward" } else { "ipv6/conf/all/forwarding" }
}

/// Whether forwarding is off. False for an IP version that the kernel lacks.
pub(crate) fn is_disabled(is_v4: bool) -> bool {
    read_sysctl(sysctl_path(is_v4)).is_ok_and(|value| value == "0")
}

/// Reads the current values of the sysctls that [`enable`] changes, so that they can be restored.
pub(crate) fn save_sysctls(is_v4: bool) -> io::Result<SavedSysctls> {
    let mut saved_sysctls = SavedSysctls::from([(sysctl_path(is_v4).to_owned(), "0".to_owned())]);
    if is_v4 {
        // Save this sysctl too: the kernel overwrites it whenever `ip_forward` changes.
        const REDIRECTS_SYSCTL: &str = "ipv4/conf/all/accept_redirects";
        saved_sysctls.insert(REDIRECTS_SYSCTL.to_owned(), read_sysctl(REDIRECTS_SYSCTL)?);
        return Ok(saved_sysctls);
    }
    for device in fs::read_dir(format!("{SYSCTL_ROOT}/ipv6/conf"))? {
        let path = format!("ipv6/conf/{}/accept_ra", device?.file_name().to_string_lossy());
        if read_sysctl(&path).is_ok_and(|value| value == "1") {
            saved_sysctls.insert(path, "1".to_owned());
        }
    }
    Ok(saved_sysctls)
}

/// Enables forwarding. For IPv6 it first sets `accept_ra` to 2, or the host would ignore router
/// advertisements and lose its routes.
pub(crate) fn enable(is_v4: bool, previous: &SavedSysctls) -> io::Result<()> {
    for path in previous.keys().filter(|path| !is_v4 && path.ends_with("/accept_ra")) {
        set_sysctl(path, "2")?;
    }
    set_sysctl(sysctl_path(is_v4), "1")
}

/// Undoes [`enable`], and removes the saved values of this IP version.
pub(crate) fn restore(is_v4: bool, previous: &mut SavedSysctls) -> io::Result<()> {
    set_sysctl(sysctl_path(is_v4), "0")?;
    let prefix = if is_v4 { "ipv4/" } else { "ipv6/" };
    let saved_values = previous.extract_if(.., |path, _| path.starts_with(prefix));
    saved_values.map(|(path, value)| set_sysctl(&path, &value)).fold(Ok(()), Result::and)
}

/// Enables `route_localnet`, so that local programs reach published ports at 127.0.0.1. This is
/// safe because workers never send packets for 127.0.0.0/8 to the device.
pub(crate) fn enable_route_localnet(device: &str) -> io::Result<()> {
    set_sysctl(&format!("ipv4/conf/{device}/route_localnet"), "1")
}

/// Sets a sysctl of a network's device. It is not logged: the device is heddle's own.
pub(crate) fn set_device_sysctl(is_v4: bool, device: &str, key: &str, to: &str) -> io::Result<()> {
    let path = format!("{}/conf/{device}/{key}", if is_v4 { "ipv4" } else { "ipv6" });
    swap_sysctl(&path, to).map(drop)
}

/// Finds another program's NAT table. Such a program is assumed to depend on IP forwarding.
pub(crate) fn foreign_nat_table(
    nftables: &mut Nftables,
    own_names: &[String],
    is_v4: bool,
) -> Option<String> {
    let is_nat = |expression: &Expression| match &*expression.name {
        "masq" | "nat" => true,
        "target" => Attributes(&expression.data)
            .text(1)
            .is_some_and(|target| ["MASQUERADE", "SNAT", "DNAT"].contains(&&*target)),
        _ => false,
    };
    // `NFPROTO_INET`, and `NFPROTO_IPV4` or `NFPROTO_IPV6`.
    let families = [1, if is_v4 { 2 } else { 10 }];
    let rules = nftables.rules(None).unwrap_or_default().into_iter();
    let mut rules = rules.filter(|rule| {
        !own_names.contains(&rule.chain.table) && families.contains(&rule.chain.family)
    });
    if let Some(rule) = rules.find(|rule| rule.expressions.iter().any(is_nat)) {
        return Some(rule.chain.table);
    }
    let proc_file = if is_v4 { "ip_tables_names" } else { "ip6_tables_names" };
    let legacy_tables = fs::read_to_string(format!("/proc/thread-self/net/{proc_file}")).ok()?;
    legacy_tables.lines().any(|table| table == "nat").then(|| "nat (iptables-legacy)".to_owned())
}

fn read_sysctl(path: &str) -> io::Result<String> {
    Ok(fs::read_to_string(format!("{SYSCTL_ROOT}/{path}"))?.trim().to_owned())
}

fn set_sysctl(path: &str, to: &str) -> io::Result<()> {
    if let Some(from) = swap_sysctl(path, to)? {
        tracing::info!(sysctl = format!("net/{path}"), from, to, "sysctl changed");
    }
    Ok(())
}

/// Writes a sysctl and returns its previous value. `None` if it is unchanged, or if its device is
/// gone.
fn swap_sysctl(path: &str, to: &str) -> io::Result<Option<String>> {
    match read_sysctl(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Ok(from) if from == to => Ok(None),
        from => fs::write(format!("{SYSCTL_ROOT}/{path}"), to).and(from).map(Some),
    }
}
