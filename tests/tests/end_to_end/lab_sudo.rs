//! `heddle lab` as an unprivileged user: it runs its own executable again under sudo.

use std::fs::{self, Permissions};
use std::os::unix::fs::{PermissionsExt, symlink};
use std::os::unix::process::CommandExt;
use std::process::Command;

const NOBODY: u32 = 65_534;

#[test]
fn unprivileged_lab_reruns_itself_with_sudo_or_prints_the_command() {
    // The build directory may be in root's home, so the user gets a copy of the executable.
    let directory = tempfile::tempdir().unwrap();
    fs::set_permissions(&directory, Permissions::from_mode(0o755)).unwrap();
    let [heddle, sudo] = ["heddle", "sudo"].map(|name| directory.path().join(name));
    assert!(Command::new("install").arg(tests::heddle()).arg(&heddle).status().unwrap().success());
    let run = || {
        let mut command = Command::new(&heddle);
        command.args(["lab", "ports", "--json"]).env("PATH", directory.path());
        let output = command.uid(NOBODY).gid(NOBODY).output().unwrap();
        let [stdout, stderr] =
            [output.stdout, output.stderr].map(|bytes| String::from_utf8(bytes).unwrap());
        (output.status.code(), stdout, stderr)
    };
    let line = format!("{} lab ports --json", heddle.display());

    let (code, _, stderr) = run();
    assert_eq!(code, Some(1), "{stderr}");
    assert!(stderr.contains(&format!("run `{line}` as root")), "{stderr}");

    // A fake sudo that prints its arguments.
    symlink("/bin/echo", &sudo).unwrap();
    let (code, stdout, stderr) = run();
    assert_eq!((code, stdout), (Some(0), format!("-u root -- {line}\n")));
    assert!(stderr.contains("needs root"), "{stderr}");
}
