//! vsftpd behind a published port, with the host's conntrack helper.

use tests::prelude::*;

const HELPER: &str = r#"table inet helpers {
    ct helper ftp { type "ftp" protocol tcp; }
    chain assign { type filter hook prerouting priority 0; tcp dport 21 ct helper set "ftp"; }
}"#;

test_cases! {
    passive_ftp_reaches_local_and_remote_backends_over_ipv4: check(V4, &["--epsv", "--disable-epsv"]),
    passive_ftp_reaches_local_and_remote_backends_over_ipv6: check(V6, &["--epsv"]),
}

fn check(family: Family, modes: &[&str]) {
    let plan = overlay_hosts(&[1, 1]).with_kernel_host(0).with_family(family);
    let version = usize::from(family == V6);
    let addresses = [0, 1].map(|container| plan.addresses(container)[version]);
    let backends = addresses.map(|address| json!({ "address": address }));
    let service = json!({ "vip": VIPS[version], "ports": ["21:21"], "backends": backends });
    let testbed = Testbed::start(plan.with_toml(&service_toml("files", service)));
    testbed.host(0).nft(HELPER);
    let _servers = [0, 1].map(|container| start_server(&testbed, container, addresses[container]));
    let url = format!("ftp://{}/name", SocketAddr::new(testbed.host_address(0), 21));
    for mode in modes {
        let mut names = BTreeSet::new();
        wait_within("both backends have served", CONVERGENCE_TIMEOUT, || {
            // The second transfer uses the same control connection.
            let options = "--silent --show-error --max-time 15 --noproxy '*' --no-ftp-skip-pasv-ip";
            names.insert(testbed.host(2).sh(&format!("curl {options} {mode} '{url}' '{url}'")));
            names.len() == 2
        });
        assert_eq!(Vec::from_iter(&names), ["00", "11"]);
    }
    serve(testbed.container(0), ECHO_PORT, 0);
    assert!(
        connect(testbed.host(0), (VIPS[version], ECHO_PORT)).is_err(),
        "other ports stay closed"
    );
}

/// Serves the file `name`, which holds the container's number.
fn start_server(testbed: &Testbed<Overlay>, container: usize, address: IpAddr) -> KillOnDrop {
    let root = testbed.directory().join(format!("ftp-{container}"));
    fs::create_dir(&root).unwrap();
    fs::write(root.join("name"), container.to_string()).unwrap();
    let listen = if address.is_ipv4() { "listen" } else { "listen_ipv6" };
    let settings = format!(
        "listen=NO\n{listen}=YES\nanonymous_enable=YES\nno_anon_password=YES\nanon_root={}\n\
         run_as_launching_user=YES\nseccomp_sandbox=NO\n",
        root.display()
    );
    fs::write(root.join("settings"), settings).unwrap();
    let netns = testbed.container(container);
    let server = KillOnDrop(netns.spawn(Command::new("vsftpd").arg(root.join("settings"))));
    wait_until("vsftpd listens", || netns.can_connect((address, 21), TIMEOUT));
    server
}
