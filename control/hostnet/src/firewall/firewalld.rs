//! The run-time bindings of heddle's devices to firewalld's zones.
//!
//! firewalld does not record which program made a binding, so a marker file in the state directory
//! does. `firewall-cmd` runs only if firewalld's rules are in this network namespace: the system
//! bus may lead to the firewalld of another one.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::Path;

use super::Error;
use super::firewalld_zone::{self, OwnZone, change, query};
use super::ruleset::{Ruleset, Table};

/// A zone to which heddle binds devices. Both forward what arrives from them.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Zone {
    /// Opens every port of the host, as Docker's zone does.
    Trusted,
    /// [heddle's own](firewalld_zone).
    Own,
}

/// The zone of each device. A trailing `+` in a name is a wildcard.
pub(super) type Zones = BTreeMap<String, Zone>;

/// Binds each of the `desired` devices that has no zone, and removes heddle's other bindings.
/// Returns whether anything had to change.
pub(super) fn reconcile(
    ruleset: &Ruleset,
    desired: &Zones,
    own_zone: &mut OwnZone,
    state: Option<&Path>,
) -> Result<bool, Error> {
    let tables = Vec::from_iter(ruleset.tables.iter().filter(|table| table.is_firewalld()));
    let bindings = Bindings { tables: &tables, desired, state };
    let trusted = bindings.surplus(Zone::Trusted)?;
    let own = bindings.surplus(Zone::Own)?;
    let mut has_changed = !trusted.marked.is_empty() || !own.marked.is_empty();
    // A device that leaves the wildcard stays trusted throughout, and no device becomes trusted
    // before it has left its other zone.
    bindings.unbind(Zone::Own, &own)?;
    let vacated = &own.bound | &trusted.bound;
    has_changed |= bindings.bind(Zone::Trusted, &vacated)?;
    bindings.unbind(Zone::Trusted, &trusted)?;
    if !tables.is_empty() && desired.values().any(|zone| *zone == Zone::Own) {
        has_changed |= own_zone.reconcile(&tables, state)?;
        has_changed |= bindings.bind(Zone::Own, &vacated)?;
    }
    Ok(has_changed)
}

impl Zone {
    pub(super) const fn name(self) -> &'static str {
        match self {
            Self::Trusted => "trusted",
            Self::Own => firewalld_zone::NAME,
        }
    }

    /// A marker file's name is this prefix, followed by the device's.
    const fn marker_prefix(self) -> &'static str {
        match self {
            Self::Trusted => "firewalld-",
            Self::Own => "firewalld.heddle-",
        }
    }
}

struct Bindings<'a> {
    /// firewalld's tables.
    tables: &'a [&'a Table],
    desired: &'a Zones,
    state: Option<&'a Path>,
}

/// The devices that heddle has bound to a zone, and that no longer belong there.
struct Surplus {
    marked: BTreeSet<String>,
    /// Those whose binding the administrator has neither changed nor made permanent.
    bound: BTreeSet<String>,
}

impl Bindings<'_> {
    fn surplus(&self, zone: Zone) -> Result<Surplus, Error> {
        let files = self.state.and_then(|state| fs::read_dir(state).ok()).into_iter().flatten();
        let devices = files.flatten().filter_map(|file| {
            Some(file.file_name().to_str()?.strip_prefix(zone.marker_prefix())?.to_owned())
        });
        let marked: BTreeSet<_> =
            devices.filter(|device| self.desired.get(device) != Some(&zone)).collect();
        let mut bound = marked.clone();
        bound.retain(|device| self.has_zone(device));
        if !bound.is_empty() {
            let zone = format!("--zone={}", zone.name());
            let current = query(&[&zone, "--list-interfaces"])?.unwrap_or_default();
            let saved = query(&["--permanent", &zone, "--list-interfaces"])?.unwrap_or_default();
            let has = |list: &str, device: &str| list.split_whitespace().any(|name| name == device);
            bound.retain(|device| has(&current, device) && !has(&saved, device));
        }
        Ok(Surplus { marked, bound })
    }

    /// Binds the devices of a zone that have none, or only by one of the `vacated` bindings.
    /// Returns whether there were any.
    fn bind(&self, zone: Zone, vacated: &BTreeSet<String>) -> Result<bool, Error> {
        let is_unbound = |device: &&String| {
            let is_under_vacated_wildcard = || {
                let mut prefixes = vacated.iter().filter_map(|name| name.strip_suffix('+'));
                prefixes.any(|prefix| device.starts_with(prefix))
                    && !self.tables.iter().any(|table| table.has_zone_by_name(device))
            };
            !self.has_zone(device) || vacated.contains(*device) || is_under_vacated_wildcard()
        };
        let devices = self.desired.iter().filter(|(_, desired)| **desired == zone);
        let devices = Vec::from_iter(devices.map(|(device, _)| device).filter(is_unbound));
        if devices.is_empty() || self.tables.is_empty() {
            return Ok(false);
        }
        devices.iter().try_for_each(|device| self.set_marker(zone, device, true))?;
        match change(zone.name(), "--add-interface", &devices) {
            Err(error) if error.exit_code() == Some(EXIT_ZONE_CONFLICT) => {
                devices.iter().try_for_each(|device| self.set_marker(zone, device, false))?;
            }
            result => result?,
        }
        Ok(true)
    }

    fn unbind(&self, zone: Zone, surplus: &Surplus) -> Result<(), Error> {
        change(zone.name(), "--remove-interface", &surplus.bound)?;
        surplus.marked.iter().try_for_each(|device| self.set_marker(zone, device, false))
    }

    fn has_zone(&self, device: &str) -> bool {
        self.tables.iter().any(|table| table.has_zone(&device.replace('+', "~")))
    }

    fn set_marker(&self, zone: Zone, device: &str, is_own: bool) -> Result<(), Error> {
        let Some(state) = self.state else { return Ok(()) };
        let path = state.join(format!("{}{device}", zone.marker_prefix()));
        let result = if is_own { fs::write(&path, "") } else { fs::remove_file(&path) };
        result.map_err(|source| Error::Marker { path, source })
    }
}

/// The exit code of `firewall-cmd` for a device that is in another zone.
const EXIT_ZONE_CONFLICT: i32 = 18;
