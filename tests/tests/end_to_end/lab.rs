//! `heddle lab` passes its scenarios, and cleans up however it exits.

use std::os::unix::fs::symlink;
use std::os::unix::process::CommandExt;

use netdev::netns::RUN_DIR;
use netdev::xdp::{MOUNT_POINT, OURS, TABLES};
use tests::prelude::*;

const NOBODY: u32 = 65_534;

test_cases! {
    the_bridge_scenario_passes: assert_scenario_passes("bridge"),
    the_ports_scenario_passes: assert_scenario_passes("ports"),
    the_overlay_scenario_passes: assert_scenario_passes("overlay"),
    the_secure_scenario_passes: assert_scenario_passes("secure"),
    the_services_scenario_passes: assert_scenario_passes("services"),
    the_cluster_scenario_passes: assert_scenario_passes("cluster"),
}

fn assert_scenario_passes(scenario: &str) {
    let _lock = TestLock::acquire();
    let lab = Lab::start(scenario);
    let prefix = lab.prefix.clone();
    let Output { status, stdout, .. } = lab.child.wait_with_output().unwrap();
    let report: Value = serde_json::from_slice(&stdout).unwrap();
    let rows = report["rows"].as_array().unwrap();
    let failures: Vec<_> = rows.iter().filter(|row| row["passed"] != true).collect();
    assert!(rows.len() >= 10 && failures.is_empty(), "{failures:#?}");
    let data_path = match scenario {
        "bridge" | "overlay" => "flow offload, and workers",
        _ => "flow offload is available",
    };
    assert_contains(rows.last().unwrap()["note"].as_str().unwrap(), data_path);
    assert!(status.success(), "{status}");
    println!("figure: lab {scenario} takes {:.1} s", report["seconds"].as_f64().unwrap());
    assert_nothing_is_left(&prefix);
}

#[test]
fn an_interrupted_lab_removes_its_namespaces_and_processes() {
    let _lock = TestLock::acquire();
    for scenario in ["bridge", "ports", "overlay", "secure", "services", "cluster"] {
        let mut lab = Lab::start(scenario);
        let switch = lab.heddle_process();
        send_signal(lab.child.id(), Signal::INT);
        assert_eq!(lab.child.wait().unwrap().code(), Some(1));
        assert_nothing_is_left(&lab.prefix);
        assert!(!switch.is_alive(), "its heddle still runs");
    }
}

#[test]
fn a_lab_that_is_interrupted_after_its_first_file_removes_it() {
    let _lock = TestLock::acquire();
    for signal in [Signal::INT, Signal::TERM].repeat(50) {
        let mut lab = Lab::start("bridge");
        // A pause between the checks would miss the lab's first millisecond.
        while leftovers(&lab.prefix).is_empty() {
            assert_eq!(lab.child.try_wait().unwrap(), None);
        }
        send_signal(lab.child.id(), signal);
        assert_eq!(lab.child.wait().unwrap().code(), Some(1));
        assert_nothing_is_left(&lab.prefix);
    }
}

#[test]
fn a_new_lab_removes_the_leftovers_of_a_killed_lab() {
    let _lock = TestLock::acquire();
    let mut killed_lab = Lab::start("ports");
    let switch = killed_lab.heddle_process();
    send_signal(killed_lab.child.id(), Signal::KILL);
    killed_lab.child.wait().unwrap();
    assert!(!leftovers(&killed_lab.prefix).is_empty() && switch.is_alive(), "nothing to remove");
    let mut next_lab = Lab::start("bridge");
    wait_until("the leftovers of the killed lab are removed", || {
        leftovers(&killed_lab.prefix).is_empty() && !switch.is_alive()
    });
    send_signal(next_lab.child.id(), Signal::INT);
    next_lab.child.wait().unwrap();
    assert_nothing_is_left(&next_lab.prefix);
}

struct Lab {
    child: Child,
    /// The prefix of the names of this lab's namespaces and files.
    prefix: String,
}

impl Lab {
    fn start(scenario: &str) -> Self {
        let mut command = Command::new(heddle());
        command.args(["lab", scenario, "--json"]).stdout(Stdio::piped()).stderr(Stdio::null());
        command.args(short_or_full(Some("--quick"), None));
        let child = command.spawn().unwrap();
        Self { prefix: format!("hdl-{}-", child.id()), child }
    }

    fn heddle_process(&self) -> Identity {
        eventually("the lab's heddle starts", || {
            let directory = entries_named(&std::env::temp_dir(), &self.prefix).pop()?;
            let is_pidfile =
                |path: &PathBuf| path.extension().is_some_and(|suffix| suffix == "pid");
            let pidfile = entries_named(&directory, "").into_iter().find(is_pidfile)?;
            Identity::of(pidfile.file_stem()?.to_str()?.parse().ok()?)
        })
    }
}

fn assert_nothing_is_left(prefix: &str) {
    assert_eq!(leftovers(prefix), Vec::<PathBuf>::new());
}

/// A lab's namespaces, files and pinned BPF objects.
fn leftovers(prefix: &str) -> Vec<PathBuf> {
    let pin_directory = Path::new(MOUNT_POINT).join(OURS);
    let directories =
        [Path::new(RUN_DIR), &std::env::temp_dir(), &pin_directory, Path::new(TABLES)];
    directories.iter().flat_map(|directory| entries_named(directory, prefix)).collect()
}

fn entries_named(directory: &Path, prefix: &str) -> Vec<PathBuf> {
    let entries = fs::read_dir(directory).into_iter().flatten().flatten();
    let matches = entries.filter(|entry| entry.file_name().to_string_lossy().starts_with(prefix));
    matches.map(|entry| entry.path()).collect()
}

/// A directory with an executable that any user can run. The build directory may be in root's home,
/// and a user namespace does not see the test's `/run`.
fn public_copy_of_heddle() -> TempDir {
    let directory = tempfile::tempdir_in("/tmp").unwrap();
    fs::set_permissions(&directory, fs::Permissions::from_mode(0o755)).unwrap();
    stdout_of(Command::new("install").arg(tests::heddle()).arg(directory.path().join("heddle")));
    directory
}

#[test]
fn unprivileged_lab_runs_in_a_user_namespace_and_says_so() {
    let _lock = TestLock::acquire();
    let directory = public_copy_of_heddle();
    // Distributions let every user open /dev/net/tun, but some containers do not.
    let script = format!(
        "mknod -m 666 /run/tun c 10 200 && mount --bind /run/tun /dev/net/tun && rm /run/tun && \
         exec setpriv --reuid {NOBODY} --regid {NOBODY} --clear-groups \"$0\" lab \"$1\" --quick"
    );
    let others = short_or_full(&[][..], &["overlay", "secure", "services", "cluster"]);
    for scenario in ["bridge"].iter().chain(others) {
        let mut command = Command::new("unshare");
        command.args(["--mount", "sh", "-c", &script]).arg(directory.path().join("heddle"));
        let report = stdout_of(command.arg(scenario));
        assert_contains_all(&report, &[" 0 failed", "workers only, without flow offload"]);
    }
}

#[test]
fn unprivileged_lab_reruns_itself_with_sudo_or_prints_the_command() {
    let directory = public_copy_of_heddle();
    let [heddle, sudo] = ["heddle", "sudo"].map(|name| directory.path().join(name));
    let run = || {
        let mut command = Command::new(&heddle);
        command.args(["lab", "ports", "--json"]).env("PATH", directory.path());
        let output = command.uid(NOBODY).gid(NOBODY).output().unwrap();
        let [stdout, stderr] =
            [output.stdout, output.stderr].map(|bytes| String::from_utf8(bytes).unwrap());
        (output.status.code(), stdout, stderr)
    };
    let command_line = format!("{} lab ports --json", heddle.display());

    let (code, _, stderr) = run();
    assert_eq!(code, Some(1), "{stderr}");
    assert!(stderr.contains(&format!("run `{command_line}` as root")), "{stderr}");

    // A fake sudo that prints its arguments.
    symlink("/bin/echo", &sudo).unwrap();
    let (code, stdout, stderr) = run();
    assert_eq!((code, stdout), (Some(0), format!("-u root -- {command_line}\n")));
    assert!(stderr.contains("needs root"), "{stderr}");
}
