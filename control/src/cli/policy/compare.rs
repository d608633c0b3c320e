//! Finds the differences between the rules of a resolved Compose file and those of the daemon.

use std::collections::BTreeSet;

use config::policy::{Selection, Subject};
use switch::access::Gap;

use super::compose::{Container, Network, Project, StoppedContainer};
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
    pub(super) stopped: Vec<StoppedContainer>,
}

#[derive(Debug, Default)]
pub(super) struct Report {
    pub(super) problems: BTreeSet<String>,
    /// Whether the rules in force differ from the file.
    differs: bool,
    is_audited: bool,
    /// The subjects that match only stopped containers.
    pub(super) stopped_subjects: BTreeSet<String>,
    /// The services without a running container.
    pub(super) absent_services: Vec<String>,
}

pub(super) fn compare(project: &Project, containers: &[Container], enforced: &Enforced) -> Report {
    let mut report = Report::default();
    let mut owners = BTreeSet::new();
    for Container { name, service } in containers {
        owners.insert(name.clone());
        let Some(service) = project.services.get(service) else {
            report.add_difference(format!("{name}: its service is not in the file"));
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
            if let Some(found) = found {
                report.check_names(project, found, &enforced.stopped);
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
    /// Sums up the problems.
    pub(super) const fn conclusion(&self) -> &'static str {
        match (self.differs, self.is_audited) {
            (true, _) => "the rules are not in force as they are written",
            (false, true) => "the rules match the file, but those under an audit deny nothing",
            (false, false) => "the rules match the file, but have the problems above",
        }
    }

    fn add_difference(&mut self, problem: String) {
        self.differs = true;
        self.problems.insert(problem);
    }

    fn check_names(&mut self, project: &Project, found: &Attachment, stopped: &[StoppedContainer]) {
        let is_stopped = |selection: &Selection| {
            let mut members = stopped.iter().filter(|it| it.networks.contains_key(&found.network));
            members.any(|container| container.matches(selection, &project.name))
        };
        for subject in &found.unknown_names {
            let selection = match subject.parse() {
                Ok(Subject::Containers(selection)) => selection,
                _ => Selection::Service { project: None, name: subject.clone() },
            };
            if let Selection::Service { project: other, name } = &selection
                && other.as_ref().is_none_or(|other| *other == project.name)
                && project.services.contains_key(name)
            {
                continue;
            }
            if is_stopped(&selection) {
                self.stopped_subjects.insert(subject.clone());
            } else {
                let container = &found.container;
                self.problems
                    .insert(format!("{container}: `{subject}` in its rules matches nothing"));
            }
        }
    }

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
                self.add_difference(format!(
                    "{container}: heddle does not know it in network {name}, so the file's rules \
                     do not apply; check that network's driver and `host.swarm`, and that the engine is not Podman"
                ));
            }
            return;
        };
        let has_rules = found.own_rules.has_acl() || found.network_rules.has_acl();
        let audit = found.own_rules.acl_audit.or(found.network_rules.acl_audit);
        self.is_audited |= has_rules && audit == Some(true);
        if let Some(difference) = declared.difference(&found.own_rules) {
            let problem = format!("{container}: in network {name}, {difference}");
            let fix = "create the container again, or change the file to match";
            self.add_difference(format!("{problem}; {fix}"));
        }
        if !network.external
            && let Some(difference) = network_rules.difference(&found.network_rules)
        {
            self.add_difference(format!("network {name}: {difference}; create the network again"));
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, from_value, json};

    use super::*;

    fn problems(options: [Value; 2], found: Option<Attachment>) -> Vec<String> {
        report(options, found).problems.into_iter().collect()
    }

    /// The report for `api`, whose file has these options for it and for its network.
    fn report(options: [Value; 2], found: Option<Attachment>) -> Report {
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
        let stopped = [("db", "shop_default"), ("web", "blog_default")].map(|(service, network)| {
            let labels =
                json!({ "com.docker.compose.project": "blog", "com.docker.compose.service": service });
            let name = format!("/blog-{service}-1");
            from_value(json!({ "name": name, "labels": labels, "networks": { network: {} } })).unwrap()
        });
        let gaps = vec![gap("blog-api-1").unwrap()];
        let enforced =
            Enforced { attachments: Vec::from_iter(found), gaps, stopped: stopped.into() };
        let report = compare(&from_value(project).unwrap(), &containers, &enforced);
        assert_eq!(report.absent_services, ["db"]);
        report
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
    fn a_name_may_match_a_stopped_container_of_the_network() {
        for (subject, is_known) in [
            ("service:blog/db", true),
            ("container:blog-db-1", true),
            ("label:com.docker.compose.project=blog", true),
            ("service:shop/db", true),
            ("service:blog/web", false),
            ("service:blog/dn", false),
            ("container:blog-db-2", false),
        ] {
            let unknown_names = vec![subject.to_owned()];
            let found = Attachment { unknown_names, ..attachment(json!({}), json!({})) };
            assert_eq!(
                problems([json!({}), json!({})], Some(found)).is_empty(),
                is_known,
                "{subject}"
            );
        }
    }

    #[test]
    fn an_audit_is_not_reported_as_a_difference() {
        let conclusion = |declared| {
            let found = attachment(json!({ "acl": "deny any", "acl_audit": true }), json!({}));
            report([declared, json!({})], Some(found)).conclusion()
        };
        assert!(conclusion(json!({ "acl": "deny any", "acl_audit": "true" })).contains("audit"));
        assert!(conclusion(json!({ "acl": "deny any" })).contains("not in force"));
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
            std::assert_matches!(&problems[..], [one] if one.contains(expected));
        }
    }
}
