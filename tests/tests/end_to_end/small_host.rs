//! AF_XDP ports in a cgroup that has less memory than heddle's default.

use tests::prelude::*;

/// A cgroup with a memory limit. heddle runs in a child of it, which has none. Drop the testbed
/// first.
struct MemoryLimit {
    directory: PathBuf,
    limit_file: &'static str,
}

impl MemoryLimit {
    fn new(mib: u64) -> Self {
        let (root, limit_file) = match Path::new("/sys/fs/cgroup/cgroup.controllers").exists() {
            true => ("/sys/fs/cgroup", "memory.max"),
            false => ("/sys/fs/cgroup/memory", "memory.limit_in_bytes"),
        };
        let uuid = fs::read_to_string("/proc/sys/kernel/random/uuid").unwrap();
        let directory = Path::new(root).join(format!("heddle-{}", uuid.trim()));
        fs::create_dir_all(directory.join("child")).unwrap();
        let limit = Self { directory, limit_file };
        limit.set(mib);
        limit
    }

    fn set(&self, mib: u64) {
        fs::write(self.directory.join(self.limit_file), (mib << 20).to_string()).unwrap();
    }

    /// Writes a script that runs `commands`, and then heddle in the cgroup. `$3` is the
    /// configuration file.
    fn wrapper(&self, testbed: &Testbed, commands: &str) -> PathBuf {
        let script = format!(
            "{commands}\necho $$ >{}/child/cgroup.procs && exec {} \"$@\"",
            self.directory.display(),
            heddle().display()
        );
        write_script(&testbed.directory().join("limited"), &script)
    }
}

impl Drop for MemoryLimit {
    fn drop(&mut self) {
        _ = fs::remove_dir(self.directory.join("child"));
        _ = fs::remove_dir(&self.directory);
    }
}

#[test]
fn af_xdp_works_with_the_default_memory_across_an_upgrade_and_a_crash() {
    let limit = MemoryLimit::new(256);
    let mut testbed = Testbed::prepare(Plan::pair("").of(Kind::VethXdp));
    let program = limit.wrapper(&testbed, r#"sed -i '/^memory/d' "$3""#);
    testbed.launch_program(&program);
    testbed.wait_until_running();
    testbed.wait_for_pings("a", "b");
    assert_eq!(testbed.run_json("reload --json")["needs_restart"], json!([]));

    // The new process keeps the size, although it would choose another now.
    limit.set(384);
    let report = testbed.upgrade(&[]).unwrap().to_string();
    assert!(!report.contains("reallocated") && !report.contains("reopened"), "{report}");
    testbed.assert_pings("a", "b");
    assert_eq!(testbed.run_json("reload --json")["needs_restart"], json!(["host.memory"]));

    testbed.stop(Exit::Killed);
    testbed.launch_program(&program);
    testbed.wait_for_pings("a", "b");
    assert!(testbed.port("b").io.unwrap().starts_with("af_xdp"));
}

#[test]
fn a_configured_size_that_does_not_fit_makes_only_the_af_xdp_port_wait() {
    let limit = MemoryLimit::new(128);
    let mut testbed = Testbed::prepare(Plan::pair("").port("xdp", "").of(Kind::VethXdp));
    let program = limit.wrapper(&testbed, "");
    testbed.launch_program(&program);
    testbed.wait_for_pings("a", "b");
    let reason = testbed.port("xdp").reason.unwrap();
    assert_contains_all(&reason, &["`host.memory`", "the 128 MiB of heddle's cgroup"]);
    let status = testbed.run_json("status --json");
    let problem = &status["problems"][0];
    assert_eq!([&problem["subject"], &problem["status"]], ["xdp", "failed"], "{status}");

    limit.set(256);
    testbed.wait_until_running();
    testbed.wait_for_pings("a", "xdp");
}
