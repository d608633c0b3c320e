//! `heddle show`, `trace` and `explain` display and accept container names for the endpoints that
//! CNI and Docker create.

use tests::prelude::*;

#[test]
fn pods_and_containers_are_shown_and_found_by_name() {
    let testbed = Testbed::<Lan<1>>::lan();
    let host = &testbed.hosts[0];
    host.start_heddle();
    let config = r#"{"cniVersion": "1.0.0", "name": "pods", "subnets": ["10.66.0.0/24"]}"#;
    let long_name = format!("db-{}-x2x9z", "7".repeat(54));
    let containers = [("a", "shop", "web"), ("b", "blog", "web"), ("c", "shop", &long_name)];
    for (id, namespace, name) in containers {
        host.run(&format!(
            "ip netns add {id} && echo '{config}' | CNI_COMMAND=ADD CNI_CONTAINERID={id} \
             CNI_NETNS=/run/netns/{id} CNI_IFNAME=eth0 \
             CNI_ARGS='K8S_POD_NAMESPACE={namespace};K8S_POD_NAME={name}' heddle cni"
        ));
    }
    // Docker's container `app` is in two networks.
    for (id, network) in [("0123456789ab", "default"), ("ba9876543210", "pods")] {
        let body = json!({
            "name": format!("docker-{id}"), "network": network, "kind": "memory", "aliases": ["app"],
        });
        host.run(&format!(
            "curl -sf --unix-socket /run/heddle/heddle.sock --data '{body}' http://x/v1/endpoints"
        ));
    }
    for topic in ["ports", "fdb", "counters"] {
        let text = host.run(&format!("heddle show {topic}"));
        assert!(text.contains("shop/web") && !text.contains("cni-"), "{text}");
    }
    host.run("heddle show ports | grep '^app.default ' && heddle show ports --json | grep cni-a-");

    for (ends, names) in [
        ("shop/web blog/web:80", ["shop/web in pods", "blog/web"]),
        (&format!("app shop/{long_name}:80"), ["app.pods in pods", "x2x9z"]),
        ("10.66.0.2 app:80", ["shop/web in pods", "app.pods"]),
    ] {
        let text = host.run(&format!("heddle explain tcp {ends}"));
        names.iter().for_each(|name| assert_contains(&text, name));
    }
    host.spawn("ping", "ip netns exec b busybox ping -i 0.1 10.66.0.67");
    assert_contains(&host.run("heddle trace --count 1 port blog/web"), "blog/web in pods");
    assert!(!host.try_run("heddle trace port app").status.success(), "it has two ports");
}
