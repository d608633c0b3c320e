//! Deploys a generated project as a stack.

use tests::prelude::*;

use super::Deployment;
use super::project::RESOLVER;

const DEPLOY: &str = "docker stack deploy --resolve-image never -c compose.yaml";

impl Deployment<'_> {
    /// Creates the networks and the services without tasks, which gives the name server its
    /// virtual IP.
    pub(super) fn create_stack(&mut self) {
        let stack = &self.project.name;
        self.write_file(None, None);
        self.run(&format!("{DEPLOY} {stack}"));
        // While Engine 28 creates a network on a node, it may kill a new task; see
        // `stacks::stale_exit`. This task keeps the networks on the node during updates.
        let networks = format!(
            "docker network ls -f label=com.docker.stack.namespace={stack} --format '--network {{{{.Name}}}}'"
        );
        self.run(&format!("docker service create --no-resolve-image --quiet --name holder --endpoint-mode dnsrr --stop-signal KILL $({networks}) web"));
        let id = self
            .run(&format!("docker network inspect -f '{{{{.Id}}}}' {}-named", self.project.name));
        let template = format!(
            r#"{{{{range .Endpoint.VirtualIPs}}}}{{{{if eq .NetworkID "{id}"}}}}{{{{.Addr}}}}{{{{end}}}}{{{{end}}}}"#
        );
        let service = self.project.container(RESOLVER);
        let address =
            self.run(&format!("docker service inspect -f '{template}' {service} | cut -d/ -f1"));
        self.project.resolver_address = Some(ip(&address));
    }

    /// Replaces every task. Fails on a task's error or a paused update.
    pub(super) fn deploy_stack(&mut self) {
        self.deployments += 1;
        let deployment = self.deployments;
        let stack = &self.project.name;
        let rules = "$(test ! -e compose.override.yaml || echo -c compose.override.yaml)";
        self.run(&format!("DEPLOYMENT={deployment} {DEPLOY} {rules} {stack}"));
        self.clients.task_addresses.clear();
        for service in &self.project.services {
            let name = self.project.container(service.name);
            let container = self.host.retry(&format!(
                "docker ps -qf name={name} -f label=deployment={deployment} | grep ."
            ));
            self.host.retry(&format!("docker service ps -f desired-state=running --format '{{{{.CurrentState}}}}' {name} | grep ^Running"));
            let template = "{{range .NetworkSettings.Networks}}{{.IPAddress}} {{end}}";
            let addresses = self.run(&format!("docker inspect -f '{template}' {container}"));
            let addresses =
                addresses.split_whitespace().map(|address| (address.to_owned(), service.name));
            self.clients.task_addresses.extend(addresses);
        }
        assert_eq!(
            self.run(&format!("docker stack ps --no-trunc --format '{{{{.Error}}}}' {stack}")),
            ""
        );
        let template = "{{with .UpdateStatus}}{{.State}}{{end}}";
        let states =
            format!("docker service inspect -f '{template}' $(docker stack services -q {stack})");
        self.host.retry(&format!("! {states} | grep updating"));
        let updates = self.run(&states);
        assert!(!updates.contains("paused"), "{updates}");
    }

    pub(super) fn remove_stack(&self) {
        let stack = &self.project.name;
        self.run(&format!("docker service rm holder && docker stack rm {stack}"));
        self.host.retry(&format!("! docker ps -qf name={stack}_ | grep ."));
    }
}
