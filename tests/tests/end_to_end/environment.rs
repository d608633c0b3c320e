//! The tests run the same programs on every machine, wherever the clone is.

use perf::lab::machine;
use tests::prelude::*;

#[test]
fn a_program_of_no_declared_package_cannot_be_run() {
    let script = r#"
        mount -t tmpfs tmpfs /usr/local/bin
        printf '#!/bin/sh\necho ran\n' > /usr/local/bin/undeclared
        chmod +x /usr/local/bin/undeclared
        undeclared
        "$0" sh -c 'undeclared || /usr/local/bin/undeclared || echo hidden; ethtool --version'
    "#;
    let mut command = Command::new("unshare");
    command.args([
        "--mount",
        "sh",
        "-ec",
        script,
        concat!(env!("CARGO_MANIFEST_DIR"), "/support/restrict"),
    ]);
    let output = stdout_of(command.env_remove("HEDDLE_RESTRICTED"));
    assert!(output.starts_with("ran\nhidden\nethtool version"), "{output}");
}

#[test]
fn a_machine_keeps_its_tools_below_tmp_and_hides_the_rest() {
    let directory = tempfile::tempdir_in("/tmp").unwrap();
    let [searched, shared, other] = ["searched", "shared", "other"].map(|name| {
        let path = directory.path().join(name);
        fs::create_dir(&path).unwrap();
        write_script(&path.join("dockerd"), &format!("echo {name}"));
        path
    });
    let testbed = Testbed::empty();
    let host = testbed.add_namespace("host");
    let disk = testbed.directory().join("disk");
    let path = format!("{}:/nonexistent:/usr/sbin:/usr/bin", searched.display());
    let tools = [shared];
    let machine = machine::Machine::boot_sharing(&host, &disk, &heddle(), &path, &tools).unwrap();
    let output_of = |line: String| machine.run(&line).unwrap();
    assert_eq!(output_of("dockerd".into()), "searched");
    assert_eq!(output_of(format!("{}/dockerd", tools[0].display())), "shared");
    assert_eq!(output_of(format!("test -e {} || echo hidden", other.display())), "hidden");
}
