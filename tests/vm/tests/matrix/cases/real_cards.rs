//! The commands for real cards in `docs/guide/measuring.md`. The guest is the tester, and the wire's
//! TAP devices are the cards of the machine under test.

use crate::rig::Guest;

const PAGE: &str =
    include_str!(concat!(env!("CARGO_MANIFEST_DIR"), "/../../docs/guide/measuring.md"));
const EXAMPLES: [(&str, &str); 4] = [
    ("two-cards", example!("two-cards.toml")),
    ("link-a", example!("link-a.toml")),
    ("link-b", example!("link-b.toml")),
    ("balancer", example!("balancer.toml")),
];

/// Few and short trials, at rates that an emulated card carries.
const BRIEFLY: &str =
    "--trial 200ms --from-rate 300pps --to-rate 400pps --width 0.5 --link-speed 1Gbps";

pub(crate) fn guide_for_real_cards(guest: &Guest) {
    let directory = tempfile::tempdir().unwrap();
    let directory = directory.path().display();
    let heddle = std::env::var("HEDDLE").unwrap();
    guest
        .host()
        .run("ip link set eth2 name spare; ip link set eth1 name eth2; ip link set eth0 name eth1");
    // Each script of the machine under test has the same private `/run` and state.
    let on_host_a = format!(
        "cd {directory}; mkdir -p bin run state; ln -sf {heddle} bin/heddle; PATH={directory}/bin:$PATH
         mount --bind run /run; mount --bind state /var/lib"
    );
    let try_run = |host: &str, script: &str| match host {
        "host-a" => {
            let quoted = format!("{on_host_a}\n{script}").replace('\'', r"'\''");
            guest.wire().try_run(&format!("unshare --mount sh -ec '{quoted}'"))
        }
        _ => guest.host().try_run(&format!("mkdir -p /tmp/heddle; cd /tmp/heddle\n{script}")),
    };
    let run =
        |host: &str, script: &str| try_run(host, script).unwrap_or_else(|error| panic!("{error}"));
    guest.wire().run("for n in 0 1; do ip link set tap$n down nomaster mtu 1500; ip link set tap$n name eth$((n + 1)); done");
    let mut page = PAGE.split_once("\n## heddle on real cards").unwrap().1.to_owned();
    for (host, placeholder) in [("host-a", "FINGERPRINT_A"), ("host-b", "FINGERPRINT_B")] {
        for (name, file) in EXAMPLES {
            run(host, &format!("mkdir -p examples; cat >examples/{name}.toml <<'END'\n{file}END"));
        }
        page = page.replace(placeholder, run(host, "heddle fingerprint").trim());
    }
    let mut lines = page.lines().peekable();
    let mut report_count = 0;
    while let Some(line) = lines.next() {
        let Some((host @ ("host-a" | "host-b"), command)) = line.split_once("# ") else { continue };
        if let Some(daemon) = command.strip_suffix(" &") {
            run(
                host,
                &format!(
                    "{daemon} >log 2>&1 & until grep -qs 'run: ready' log; do kill -0 $!; sleep 0.3; done"
                ),
            );
        } else if command.contains("rfc2544") {
            let sizes =
                if command.contains("--frame-sizes") { "" } else { "--frame-sizes 64,1518" };
            let report = run(host, &format!("{command} {BRIEFLY} {sizes}"));
            let expected =
                ["pps with frames of", "Mpps", "Gbit/s", "eth1 uses AF_XDP in zero-copy"];
            assert!(expected.iter().all(|text| report.contains(text)), "{report}");
            report_count += 1;
        } else if command.contains("doctor --config") {
            // The wire has no name server.
            let checks = run(host, &format!("{command} --all | grep -v '^FAILED *resolver'"));
            assert!(checks.contains("device eth2") && !checks.contains("FAILED"), "{checks}");
        } else if command.contains("doctor --card") {
            let checks = run(host, &format!("{command} --all"));
            assert!(
                ["eth1 queues", "eth2 interrupts", "ethtool -L eth1"]
                    .iter()
                    .all(|text| checks.contains(text)),
                "{checks}"
            );
        } else if let Some(expected) = lines.next_if(|next| next.starts_with("received")) {
            // A reader's first frames follow the key exchange and the probes for the addresses.
            crate::rig::eventually(|| {
                try_run(host, &command.replace("--count 1000", "--count 1")).and_then(|output| {
                    if output.contains("received 1,") { Ok(()) } else { Err(output) }
                })
            });
            assert_eq!(run(host, command).trim(), expected);
        } else {
            run(host, command);
        }
    }
    assert_eq!(report_count, 3);
    guest.wire().run("for n in 0 1; do ip link set eth$((n + 1)) down; ip link set eth$((n + 1)) name tap$n; done");
}
