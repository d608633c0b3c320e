//! Renders a stack as a file for `docker stack deploy`.

use super::stack::{Driver, IMAGE, Network, Port, Service, Stack};

/// Checks are frequent only until the first one passes, because each starts a process.
const HEALTH_CHECK: &str = "    healthcheck: { test: [CMD, /server, check], interval: 1h, \
                            start_period: 5m, start_interval: 700ms }";

pub(super) fn render(stack: &Stack, driver: Driver) -> String {
    let mut lines = vec!["version: '3.13'".to_owned(), "services:".to_owned()];
    lines.extend(stack.services.iter().flat_map(|service| service_lines(stack, service)));
    lines.push("networks:".to_owned());
    lines.extend(stack.networks.iter().map(|network| network_line(network, driver)));
    lines.join("\n") + "\n"
}

fn service_lines(stack: &Stack, service: &Service) -> Vec<String> {
    let mut lines = vec![format!("  {}:", service.name), format!("    image: {IMAGE}")];
    if service.has_health_check {
        lines.push("    command: [/server, late]".to_owned());
        lines.push(HEALTH_CHECK.to_owned());
    }
    lines.push("    networks:".to_owned());
    for attachment in &service.attachments {
        let aliases = attachment.aliases.iter().filter(|alias| **alias != service.name);
        let aliases = Vec::from_iter(aliases.cloned()).join(", ");
        let has_rules = stack.network(&attachment.network).has_rules;
        let options = if has_rules { ", driver_opts: { acl: allow any }" } else { "" };
        lines.push(format!("      {}: {{ aliases: [{aliases}]{options} }}", attachment.network));
    }
    if !service.ports.is_empty() {
        lines.push("    ports:".to_owned());
        lines.extend(service.ports.iter().map(port_line));
    }
    lines.extend(deploy_lines(service));
    lines
}

fn port_line(port: &Port) -> String {
    let Port { published, target, protocol, mode } = port;
    let published = published.map(|number| format!("published: {number}, ")).unwrap_or_default();
    format!("      - {{ {published}target: {target}, protocol: {protocol}, mode: {mode} }}")
}

fn deploy_lines(service: &Service) -> [String; 5] {
    let order = if service.is_start_first { "start-first" } else { "stop-first" };
    [
        "    deploy:".to_owned(),
        match service.replicas {
            Some(count) => format!("      replicas: {count}"),
            None => "      mode: global".to_owned(),
        },
        format!("      endpoint_mode: {}", service.endpoint_mode),
        "      restart_policy: { delay: 1s }".to_owned(),
        format!(
            "      update_config: {{ order: {order}, parallelism: 0, monitor: 1s, failure_action: continue }}"
        ),
    ]
}

fn network_line(network: &Network, driver: Driver) -> String {
    let mut keys = vec![format!("driver: '{driver}'")];
    if network.is_internal {
        keys.push("internal: true".to_owned());
    }
    if network.is_attachable {
        keys.push("attachable: true".to_owned());
    }
    // Encryption changes nothing that a client observes, and the overlay needs a kernel with ESP
    // for it.
    if network.is_encrypted && driver == Driver::Heddle {
        keys.push("driver_opts: { encrypted: 'yes' }".to_owned());
    }
    if let Some(subnet) = network.subnet {
        keys.push(format!("ipam: {{ config: [{{ subnet: {subnet} }}] }}"));
    }
    format!("  {}: {{ {} }}", network.name, keys.join(", "))
}
