//! Translates log filters that name modules of the first release, in which the whole control plane
//! was the crate `control`.
//!
//! Targets match by prefix, so a module that has become a crate also covers the modules that have
//! moved into that crate: `control::switch` includes `switch::plane`.

/// Replaces each directive for a released module by directives for its current targets.
pub(super) fn translate(filter: &str) -> String {
    let mut directives = Vec::new();
    for directive in filter.split(',') {
        let (target, suffix) =
            directive.split_at(directive.find(['[', '=']).unwrap_or(directive.len()));
        match current_targets(target) {
            Some((targets, submodule)) => directives.extend(
                targets.split(' ').map(|new| (target.len(), format!("{new}{submodule}{suffix}"))),
            ),
            None => directives.push((usize::MAX, directive.to_owned())),
        }
    }
    // Of two directives for one target the last applies, so the more specific one must come later.
    directives.sort_by_key(|(specificity, _)| *specificity);
    directives.into_iter().map(|(_, directive)| directive).collect::<Vec<_>>().join(",")
}

/// The current targets of the longest released prefix of `target`, and the path below that prefix.
fn current_targets(target: &str) -> Option<(&'static str, &str)> {
    let target = target.trim_end_matches(':');
    if target == "control" {
        return Some((CRATES, ""));
    }
    let path = target.strip_prefix("control::")?;
    MODULES.iter().rev().find_map(|&(old, new)| {
        let subpath = path.strip_prefix(old)?;
        (subpath.is_empty() || subpath.starts_with("::")).then_some((new, subpath))
    })
}

/// The crates that `control` was split into.
const CRATES: &str = "api base client cluster config control daemon diagnostics doctor hostnet keys model plugins protocols switch";

/// Released modules below `control`, sorted, and their current targets: all top-level modules that
/// moved, and those submodules that log and were renamed.
const MODULES: &[(&str, &str)] = &[
    ("agreed", "switch::sa::negotiated"),
    ("api", "api base::unix_socket"),
    ("api::answer", "api::response"),
    ("api::peer", "base::unix_socket::access"),
    ("api::socket", "base::unix_socket"),
    ("associations", "switch::sa::installed"),
    ("capture", "diagnostics::capture"),
    ("cluster", "cluster"),
    ("cluster::contact", "cluster::node::session"),
    ("cluster::library", "cluster::records::replica"),
    ("cluster::library::talk", "cluster::records::replica::sync_session"),
    ("cluster::line", "cluster::node::rpc_server"),
    ("cluster::manager", "cluster::raft::manager"),
    ("cluster::member", "cluster::node::lifecycle"),
    ("cluster::pulse", "cluster::node::gossip_transport"),
    ("cluster::supply", "cluster::ipam_client::client"),
    ("cluster::thread", "cluster::node::thread"),
    ("cni", "plugins::cni"),
    ("compile", "switch::compile"),
    ("config", "config"),
    ("daemon", "daemon"),
    ("daemon::cluster::supplies", "daemon::cluster::allocations"),
    ("daemon::follow", "daemon::reconcile"),
    ("daemon::succession", "daemon::reconcile::restore"),
    ("docker", "plugins::docker"),
    ("doors", "plugins::network"),
    ("duplicates", "switch::duplicates"),
    ("explain", "diagnostics::explain"),
    ("files", "base::files"),
    ("health", "protocols::health"),
    ("hops", "protocols::nexthop"),
    ("host", "protocols::host_stack"),
    ("ipam", "model::ipam"),
    ("keys", "keys"),
    ("manual", "switch::sa::static_keys"),
    ("metrics", "api::metrics"),
    ("model", "model"),
    ("names", "protocols::dns"),
    ("names::homes", "protocols::dns::netns_listeners"),
    ("outside", "switch::host_network hostnet"),
    ("plane", "switch::plane"),
    ("plane::attend", "switch::plane::port::lifecycle"),
    ("plane::below", "switch::plane::xdp_stats"),
    ("plane::drive", "switch::plane::io_backend"),
    ("plane::tags", "switch::plane::offloads"),
    ("plane::taken", "switch::plane::port::lifecycle"),
    ("pmtu", "protocols::pmtu"),
    ("privileges", "base::privileges"),
    ("programs", "base::host_listeners"),
    ("replay", "diagnostics::replay"),
    ("run", "control::run base::systemd daemon::reload"),
    ("servant", "base::service_thread"),
    ("shared", "base::cow_map"),
    ("show", "api::show"),
    ("snoop", "protocols::snooping"),
    ("store", "model::store"),
    ("switch", "switch"),
    ("switch::loads", "switch::conntrack_usage"),
    ("switch::scout", "switch::next_hops"),
    ("switch::sounder", "switch::path_mtu"),
    ("tls", "base::tls"),
    ("trace", "diagnostics::trace"),
    ("upgrade", "daemon::hot_restart"),
    ("upgrade::giver", "daemon::hot_restart::old_process"),
    ("upgrade::heir", "daemon::hot_restart::new_process"),
    ("ways", "switch::adjacency"),
];

#[cfg(test)]
mod tests {
    use tracing::Level;
    use tracing_subscriber::EnvFilter;
    use tracing_subscriber::filter::Targets;

    use super::*;

    #[test]
    fn released_modules_become_their_current_targets() {
        assert!(MODULES.is_sorted());
        for (old, new) in [
            ("control::plane=trace", "switch::plane=trace"),
            ("control::names", "protocols::dns"),
            ("control::plane::port[span]=debug", "switch::plane::port[span]=debug"),
            ("control::plane::drive=off", "switch::plane::io_backend=off"),
            ("warn,control::api=debug", "api=debug,base::unix_socket=debug,warn"),
        ] {
            assert_eq!(translate(old), new);
            assert!(EnvFilter::try_new(new).is_ok());
        }
    }

    #[test]
    fn other_directives_are_unchanged() {
        for filter in ["", "debug", "info,switch=trace", "controller=off", "control::hostile=off"] {
            assert_eq!(translate(filter), filter);
        }
    }

    #[test]
    fn filter_for_control_crate_covers_all_crates_unless_overridden() {
        let filter: Targets = translate("control::cluster=debug,control=warn").parse().unwrap();
        assert!(filter.would_enable("cluster::node", &Level::DEBUG));
        assert!(filter.would_enable("protocols::dns", &Level::WARN));
        assert!(!filter.would_enable("protocols::dns", &Level::INFO));
        assert!(!filter.would_enable("hyper", &Level::ERROR));
    }
}
