"""Compiles lines of Rust against the libraries of a cargo build."""
import json
import subprocess
import sys
import tempfile
from pathlib import Path

PRELUDE = "use std::marker::PhantomData; const fn any<T>() -> T { loop {} }"


class Build:
    """The libraries that cargo reported with `--message-format=json`."""

    def __init__(self, messages):
        artifacts = [message for message in map(json.loads, messages) if is_library(message)]
        # A library that a build script also uses is built twice. The product's copy has more optimisation or features.
        artifacts.sort(key=lambda artifact: (artifact["profile"]["opt_level"], len(artifact["features"])))
        self.artifacts = {artifact["package_id"]: artifact for artifact in artifacts}
        self.members = [artifact for package, artifact in self.artifacts.items() if package.startswith("path+")]
        if not self.members:
            sys.exit("cargo reported no library of the workspace")
        command = ["cargo", "metadata", "--format-version=1", "--filter-platform=host-tuple", "--locked"]
        metadata = json.loads(subprocess.check_output([*command, "--manifest-path", self.members[0]["manifest_path"]]))
        self.nodes = {node["id"]: node for node in metadata["resolve"]["nodes"]}

    def dependencies(self, member):
        return {
            dependency["name"]: self.artifacts[dependency["pkg"]]
            for dependency in self.nodes[member["package_id"]]["deps"]
            if dependency["pkg"] in self.artifacts
        }

    def rejected(self, lines):
        """The lines that do not compile, each with rustc's message."""
        libraries = {member["target"]["name"]: member for member in self.members}
        for member in self.members:
            libraries |= self.dependencies(member)
        # An error in an early pass hides those of later passes, so the rest is compiled until rustc accepts it.
        rejected = {}
        while errors := compile_lines(sorted(set(lines) - set(rejected)), extern_options(libraries)):
            rejected |= errors
        return rejected


def is_library(message):
    return (
        message["reason"] == "compiler-artifact"
        and message["target"]["kind"] in (["lib"], ["rlib"], ["proc-macro"])
        and not message["profile"]["test"]
    )


def extern_options(libraries):
    files = {name: Path(artifact["filenames"][0]) for name, artifact in libraries.items()}
    search = {f"-Ldependency={file.parent}" for file in files.values()}
    return [*search, *(f"--extern={name}={file}" for name, file in files.items())]


def compile_lines(lines, options):
    source = "".join(f"mod m{number} {{ use super::{{PhantomData, any}}; {line} }}\n" for number, line in enumerate(lines))
    command = ["rustc", "-", "--edition=2024", "--crate-type=lib", "--cap-lints=allow", "--error-format=json"]
    with tempfile.TemporaryDirectory() as directory:
        command += ["--emit=metadata", "--out-dir", directory, *options]
        compiled = subprocess.run(command, input=source + PRELUDE, stderr=subprocess.PIPE, text=True)
    errors = {
        lines[span["line_start"] - 1]: error["message"]
        for error in map(json.loads, compiled.stderr.splitlines())
        for span in error["spans"]
        if error["level"] == "error" and span["is_primary"] and span["file_name"] == "<anon>"
    }
    if compiled.returncode and not errors:
        sys.exit(compiled.stderr)
    return errors
