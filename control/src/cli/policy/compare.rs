//! Finds the differences between the rules of a resolved Compose file and those of the daemon.

use std::collections::BTreeSet;

use switch::access::Gap;

use super::compose::{Container, Network, Project};
use super::rules::Rules;

/// A container's endpoint in the daemon.
#[derive(Debug)]
pub(super) struct Attachment {
    pub(super) container: String,
    /// The engine's name for the network.
    pub(super) network: String,
    pub(super) own_rules: Rules,
    pub(super) network_rules: Rules,
    /// The subjects of those rules that match no running container.
    pub(super) unknown_names: Vec<String>,
}

#[derive(Debug)]
pub(super) struct Enforced {
    pub(super) attachments: Vec<Attachment>,
    pub(super) gaps: Vec<Gap>,
}

#[derive(Debug, Default)]
pub(super) struct Report {
    pub(super) problems: BTreeSet<String>,
    /// The services without a running container.
    pub(super) absent_services: Vec<String>,
}

pub(super) fn compare(project: &Project, containers: &[Container], enforced: &Enforced) -> Report {
    let mut report = Report::default();
    let mut owners = BTreeSet::new();
    for Container { name, service } in containers {
        owners.insert(name.clone());
        let Some(service) = project.services.get(service) else {
            report.problems.insert(format!("{name}: its service is not in the file"));
            continue;
        };
        for (key, entry) in &service.networks {
            let Some(network) = project.networks.get(key) else { continue };
            owners.insert(format!("network {}", network.name));
            let declared = entry.as_ref().map(|entry| Rules::of_options(&entry.driver_opts));
            let mut attachments = enforced.attachments.iter();
            let found =
                attachments.find(|found| found.container == *name && found.network == network.name);
            report.compare_attachment(name, network, &declared.unwrap_or_default(), found);
            for subject in found.iter().flat_map(|found| &found.unknown_names) {
                let service = subject.strip_prefix("service:").unwrap_or(subject);
                if !project.services.contains_key(service) {
                    report
                        .problems
                        .insert(format!("{name}: `{subject}` in its rules matches nothing"));
                }
            }
        }
    }
    for gap in enforced.gaps.iter().filter(|gap| owners.contains(&gap.container)) {
        report.problems.insert(format!("{}: {}; {}", gap.container, gap.problem, gap.fix));
    }
    let is_absent = |name: &&String| containers.iter().all(|found| found.service != **name);
    report.absent_services = project.services.keys().filter(is_absent).cloned().collect();
    report
}

impl Report {
    fn compare_attachment(
        &mut self,
        container: &str,
        network: &Network,
        declared: &Rules,
        found: Option<&Attachment>,
    ) {
        let name = &network.name;
        let network_rules = Rules::of_options(&network.driver_opts);
        let Some(found) = found else {
            if declared.has_acl() || network_rules.has_acl() {
                self.problems.insert(format!(
                    "{container}: heddle does not know it in network {name}, so the file's rules \
                     do not apply; check that network's driver and `host.swarm`, and that the engine is not Podman"
                ));
            }
            return;
        };
        if let Some(difference) = declared.difference(&found.own_rules) {
            let problem = format!("{container}: in network {name}, {difference}");
            let fix = "create the container again, or change the file to match";
            self.problems.insert(format!("{problem}; {fix}"));
        }
        if !network.external
            && let Some(difference) = network_rules.difference(&found.network_rules)
        {
            self.problems.insert(format!("network {name}: {difference}; create the network again"));
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, from_value, json};

    use super::*;

    /// The problems of `api`, whose file has these options for it and for its network.
    fn problems(options: [Value; 2], found: Option<Attachment>) -> Vec<String> {
        let project = json!({
            "name": "shop",
            "services": {
                "api": { "networks": { "default": { "driver_opts": options[0] } } },
                "db": { "networks": { "default": null } },
            },
            "networks": { "default": { "name": "shop_default", "driver_opts": options[1] } },
        });
        let containers = [Container { name: "shop-api-1".to_owned(), service: "api".to_owned() }];
        let gap =
            |container| from_value(json!({ "container": container, "problem": "p", "fix": "f" }));
        let enforced =
            Enforced { attachments: Vec::from_iter(found), gaps: vec![gap("blog-api-1").unwrap()] };
        let report = compare(&from_value(project).unwrap(), &containers, &enforced);
        assert_eq!(report.absent_services, ["db"]);
        report.problems.into_iter().collect()
    }

    fn attachment(own_rules: Value, network_rules: Value) -> Attachment {
        Attachment {
            container: "shop-api-1".to_owned(),
            network: "shop_default".to_owned(),
            own_rules: from_value(own_rules).unwrap(),
            network_rules: from_value(network_rules).unwrap(),
            unknown_names: vec!["db".to_owned()],
        }
    }

    #[test]
    fn rules_are_compared_by_their_meaning() {
        let declared = json!({ "acl": "allow tcp to db:1,2 # both", "dns_filter": "True" });
        let acl = ["allow tcp to db port 1", "allow tcp to db port 2"];
        let found = attachment(json!({ "acl": acl, "dns_filter": true }), json!({}));
        assert_eq!(problems([declared, json!({})], Some(found)), [""; 0]);
        assert_eq!(problems([json!({}), json!({})], None), [""; 0]);
    }

    #[test]
    fn each_difference_is_named() {
        let (none, deny) = (|| json!({}), || json!({ "acl": "deny any" }));
        let audited = json!({ "acl": "deny any", "acl_audit": true });
        let misspelt =
            Attachment { unknown_names: vec!["dn".to_owned()], ..attachment(none(), none()) };
        for (options, found, expected) in [
            ([deny(), none()], None, "heddle does not know it"),
            ([none(), deny()], None, "heddle does not know it"),
            (
                [deny(), none()],
                Some(attachment(none(), none())),
                "`deny any` in the file, and missing",
            ),
            ([none(), none()], Some(attachment(deny(), none())), "missing in the file"),
            ([none(), deny()], Some(attachment(none(), none())), "network shop_default: rule 1"),
            ([deny(), none()], Some(attachment(audited, none())), "`acl_audit`"),
            ([json!({ "acl": "deny al" }), none()], Some(attachment(none(), none())), "invalid"),
            ([none(), none()], Some(misspelt), "`dn` in its rules matches nothing"),
        ] {
            let problems = problems(options, found);
            assert!(matches!(&problems[..], [one] if one.contains(expected)), "{problems:?}");
        }
    }
}
