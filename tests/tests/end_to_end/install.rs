//! `heddle setup` from a bare binary, and `heddle uninstall`.

use tests::prelude::*;

const SETUP: &str = "/tmp/release/heddle setup";
const UNITS: &str = "/usr/local/lib/systemd/system";
const MANIFEST: &str = "/usr/local/lib/heddle/installed.json";
const LINK_FILE: &str = "/usr/local/lib/systemd/network/05-heddle.link";
const ENABLED: &str = "/etc/systemd/system/multi-user.target.wants/heddle.service";
/// The `-` files are the backups of `groupadd`.
const LIST_FILES: &str = "find /etc /usr/local/{bin,lib,share} /var/lib /opt ! -name '*-' ! -name .pwd.lock | sort; cat /etc/group";

/// Leaves heddle only in a directory such as an unpacked archive's.
const UNPACK: &str = r"
    set -e
    mount -t tmpfs tmpfs /opt
    mount -t tmpfs -o mode=755 tmpfs /lib/systemd/system
    sed -i /^heddle/d /etc/group /etc/gshadow
    rm -f /etc/systemd/system/{,*.wants/}heddle*
    mkdir -p /tmp/release /etc/systemd/system/multi-user.target.wants
    mv /usr/local/bin/heddle /tmp/release
    echo plugin > /tmp/release/heddle-cni
";

/// A stand-in that runs the `ExecStart` of the enabled unit, and leaves the unit files to the real
/// `systemctl`.
const SYSTEMD: &str = r#"
    mkdir -p /run/systemd/system
    cat > /usr/local/bin/systemctl <<'END'
#!/bin/sh
case $1 in
enable | disable | is-enabled) SYSTEMD_OFFLINE=1 exec /bin/systemctl "$@" ;;
show) [ -e /run/started ] || printf 'UnitFileState=\nActiveState=inactive\nResult=success\n' ;;
restart)
    command=$(sed -n 's/^ExecStart=//p' /etc/systemd/system/multi-user.target.wants/heddle.service)
    [ -x "${command%% *}" ] || exit 1
    ! ${command%% *} stop 2> /dev/null || while pgrep -f "^$command" > /dev/null; do sleep 0.1; done
    setsid --fork $command < /dev/null >> /var/log/heddle 2>&1
    until ${command%% *} show ports > /dev/null 2>&1; do sleep 0.1; done
    touch /run/started
esac
END
    chmod +x /usr/local/bin/systemctl
"#;

fn unpack(has_systemd: bool) -> Testbed<Lan<1>> {
    let testbed = Testbed::<Lan<1>>::lan();
    let [host] = &testbed.hosts;
    host.run(UNPACK);
    if has_systemd {
        host.run(SYSTEMD);
    }
    testbed
}

fn daemon_program(host: &Machine) -> String {
    host.retry("readlink /proc/$(pgrep -x heddle)/exe")
}

#[test]
fn a_bare_binary_becomes_a_service_and_a_purge_leaves_nothing() {
    let testbed = unpack(true);
    let [host] = &testbed.hosts;
    let before = host.run(LIST_FILES);
    let output = host.run(&format!("umask 077; {SETUP}"));
    assert_contains_all(&output, &["installed /usr/local/bin/heddle", "heddle is running"]);
    assert_eq!(daemon_program(host), "/usr/local/bin/heddle");
    let modes =
        format!("stat -c '%U %a' /usr/local/bin/heddle{{,-cni}} {UNITS} {LINK_FILE} | xargs");
    assert_eq!(host.run(&modes), "root 755 root 755 root 755 root 644");
    assert_eq!(
        host.run(&format!("cat {LINK_FILE}")),
        include_str!("../../../packaging/05-heddle.link").trim()
    );
    host.run("grep ^heddle-view: /etc/group && ls /etc/NetworkManager/conf.d/heddle.conf");
    host.run("cd /usr/local/share && ls man/man1/heddle-uninstall.1 man/man5/heddle.toml.5");
    assert!(!host.run("heddle setup").contains("installed"), "nothing has changed");

    host.run("heddle network create kept --subnet 10.0.9.0/24 && ip link | grep br-hd-");
    assert_contains(&host.run("heddle uninstall"), "kept /etc/heddle/heddle.toml");
    host.retry("! pgrep -x heddle");
    host.run(&format!("! ip link | grep br-hd- && test ! -L {ENABLED}"));
    assert_eq!(host.run("find /usr/local/{bin,lib,share} -name '*heddle*'"), "");

    host.run(&format!("{SETUP} && heddle network inspect kept"));
    host.run("kill -KILL $(pgrep -x heddle); while pgrep -x heddle; do sleep 0.1; done");
    host.run(&format!("echo '# edited' >> {LINK_FILE} && heddle uninstall --purge"));
    host.run("! ip link | grep br-hd- && test ! -e /run/heddle");
    // `systemctl disable` removes that directory if it is empty.
    host.run("mkdir -p /etc/systemd/system/multi-user.target.wants");
    assert_eq!(host.run(LIST_FILES), before);
}

#[test]
fn a_newer_binary_replaces_the_installed_files_except_for_edited_ones() {
    let testbed = unpack(true);
    let [host] = &testbed.hosts;
    host.run(&format!("{SETUP} --pod-range 10.244.0.0/16"));
    assert_eq!(host.run("readlink /opt/cni/bin/heddle"), "/usr/local/bin/heddle-cni");
    // The older version had another unit, and the newer one comes without `heddle-cni`.
    host.run(&format!(
        "unit={UNITS}/heddle.service; sum() {{ sha256sum < $unit | cut -c -64; }}; new=$(sum)
         echo '# older' >> $unit && sed -i s/$new/$(sum)/ {MANIFEST} &&
         echo '# edited' >> {LINK_FILE} && echo newer >> /tmp/release/heddle && rm /tmp/release/heddle-cni"
    ));
    let output = host.run(&format!("{SETUP} --install-only"));
    assert_contains_all(&output, &[&format!("kept {LINK_FILE}"), "has taken over"]);
    host.retry("cmp /tmp/release/heddle /proc/$(pgrep -x heddle)/exe");
    assert_eq!(daemon_program(host), "/usr/local/bin/heddle");
    host.run(&format!("! grep '# older' {UNITS}/heddle.service && grep '# edited' {LINK_FILE}"));
    assert_eq!(host.run("readlink /opt/cni/bin/heddle"), "/usr/local/bin/heddle");

    host.run("heddle uninstall");
    host.run(&format!("test ! -e {LINK_FILE} && grep '# edited' {LINK_FILE}.saved"));
    host.run("/tmp/release/heddle uninstall --purge");
    assert_eq!(host.run("find /etc /usr/local/{bin,lib,share} /var/lib /opt -name '*heddle*'"), "");
}

#[test]
fn a_package_takes_the_place_of_the_installation_and_is_never_changed() {
    const PACKAGED_UNIT: &str = "/lib/systemd/system/heddle.service";
    let testbed = unpack(true);
    let [host] = &testbed.hosts;
    host.run(SETUP);
    host.run(&format!(
        "sed s,/usr/local/bin,/tmp/release, {UNITS}/heddle.service > {PACKAGED_UNIT} && cp {PACKAGED_UNIT} /tmp/unit"
    ));
    assert_contains(&host.run("heddle status --json"), "setup --install-only");
    assert_contains(&host.error_of("heddle uninstall --purge"), "package manager");

    let drop_in = "/etc/systemd/system/heddle.service.d/own.conf";
    host.run(&format!("install -D /dev/stdin {drop_in} <<< ExecReload=/usr/local/bin/heddle"));
    assert_contains(&host.error_of(SETUP), drop_in);
    host.run(&format!("rm {drop_in} && {SETUP} --install-only"));
    assert_eq!(daemon_program(host), "/tmp/release/heddle");
    host.run(&format!("test {ENABLED} -ef {PACKAGED_UNIT}"));

    host.run(SETUP);
    assert_eq!(host.run("find /usr/local/{bin,lib,share} -name '*heddle*'"), "");
    host.run(&format!("cmp {PACKAGED_UNIT} /tmp/unit"));
}

#[test]
fn setup_refuses_what_is_unsafe_and_keeps_what_the_administrator_has_made() {
    let testbed = unpack(true);
    let [host] = &testbed.hosts;
    let before = host.run(LIST_FILES);
    for (change, fix) in [
        ("chmod 775 /usr/local/bin", "chmod go-w /usr/local/bin"),
        ("chown nobody /usr/local/lib", "chown root /usr/local/lib"),
    ] {
        host.run(change);
        assert_contains(&host.error_of(SETUP), fix);
        assert_eq!(host.run(LIST_FILES), before);
        host.run(fix);
    }

    host.spawn("heddle", "/tmp/release/heddle run");
    host.retry("/tmp/release/heddle show ports");
    host.run("chown nobody /tmp/release/heddle-cni");
    assert_contains_all(&host.error_of(SETUP), &["another owner", "heddle stop"]);
    host.run("test ! -e /usr/local/bin/heddle-cni");

    host.run(&format!(
        "sed s,/usr/local/bin,/tmp/release, {UNITS}/heddle.service > /tmp/unit && heddle uninstall &&
         cp /tmp/unit /etc/systemd/system/heddle.service && {SETUP}"
    ));
    assert_eq!(daemon_program(host), "/tmp/release/heddle");
    host.run(&format!("test ! -e {MANIFEST}"));
}

#[test]
fn install_only_runs_the_service_with_a_file_that_has_its_own_settings() {
    let testbed = unpack(true);
    let [host] = &testbed.hosts;
    host.run(&format!("{SETUP} --install-only && heddle stop"));
    let network = r#"[[network]]\nname = "own"\ndriver = "bridge"\nsubnets = ["10.0.9.0/24"]\n"#;
    host.run(&format!("printf '{network}' >> /etc/heddle/heddle.toml"));
    assert_contains(&host.error_of(SETUP), "--install-only");
    host.run(&format!("{SETUP} --install-only && heddle network inspect own"));
}

#[test]
fn without_systemd_only_a_program_outside_the_search_path_is_installed() {
    let testbed = unpack(false);
    let [host] = &testbed.hosts;
    host.run(&format!("PATH=/tmp/release:$PATH heddle setup && test ! -e {MANIFEST}"));
    assert_contains(&host.run(SETUP), "start the daemon with `heddle run`");
    host.start_heddle();
    assert_eq!(daemon_program(host), "/usr/local/bin/heddle");
    host.run("heddle uninstall && test ! -e /usr/local/bin/heddle");
    host.retry("! pgrep -x heddle");
}

#[test]
fn a_program_that_refuses_the_file_does_not_replace_the_installed_one() {
    let testbed = unpack(true);
    let [host] = &testbed.hosts;
    host.run(SETUP);
    let installed = "cksum /usr/local/bin/heddle-cni; pgrep -x heddle";
    let before = host.retry(installed);
    let line = host.run(
        r#"echo newer > /tmp/release/heddle-cni
           printf '[[network]]\nname = "a"\ndriver = "bridge"\nacl = "deny any to private"\n' >> /etc/heddle/heddle.toml
           wc -l < /etc/heddle/heddle.toml"#,
    );
    for command in [SETUP, &format!("{SETUP} --install-only"), "heddle upgrade"] {
        assert_contains_all(
            &host.error_of(command),
            &[&format!("heddle.toml:{line}:"), "`@private`"],
        );
        assert_eq!(host.retry(installed), before, "{command}");
    }
}
