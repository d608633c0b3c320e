"""Reads rustdoc's JSON, and finds the public paths of the items in it."""
import json
import os
import subprocess
import tempfile
from pathlib import Path

from .compiler import extern_options


def document(build, member):
    """Runs rustdoc against the build's libraries, which `cargo doc` would compile again."""
    name, source, edition = (member["target"][key] for key in ("name", "src_path", "edition"))
    environment = dict(os.environ, RUSTC_BOOTSTRAP="1", CARGO_PKG_VERSION="0.0.0", CARGO_PKG_NAME=name)
    environment["CARGO_MANIFEST_DIR"] = str(Path(member["manifest_path"]).parent)
    command = ["rustdoc", source, f"--crate-name={name}", f"--edition={edition}", "--cap-lints=allow"]
    command += ["-Zunstable-options", "--output-format=json", "--document-hidden-items"]
    command += [f'--cfg=feature="{feature}"' for feature in member["features"]]
    if member["target"]["kind"] == ["proc-macro"]:
        command += ["--crate-type=proc-macro", "--extern=proc_macro"]
    with tempfile.TemporaryDirectory() as directory:
        command += ["-o", directory, *extern_options(build.dependencies(member))]
        subprocess.run(command, env=environment, check=True)
        return Crate(json.loads(Path(directory, f"{name}.json").read_text()))


class Crate:
    def __init__(self, document):
        self.root, self.index, self.paths = document["root"], document["index"], document["paths"]
        self.defined = {self.definition(number): number for number, path in self.paths.items() if path["crate_id"] == 0}

    def item(self, number):
        return self.index[str(number)]

    def definition(self, number):
        """Identifies an item across crates: the possibly private path where it is defined, and its kind."""
        path = self.paths.get(str(number))
        return path and (tuple(path["path"]), path["kind"])


def tagged(value):
    """The variant and the content of an enum in the JSON."""
    return (value, None) if isinstance(value, str) else next(iter(value.items()))


def identifier(name):
    return f"r#{name}" if name in ("gen", "in", "loop", "match", "try", "type") else name


def public_items(crates):
    """Yields `(path, crate, item)` for each public path. Crate and item are None for a third party's item."""
    for name, crate in crates.items():
        yield from walk(crates, crate, crate.item(crate.root), name, ())


def walk(crates, crate, item, path, above):
    yield path, crate, item
    if item and "module" in item["inner"] and not any(item is module for module in above):
        for name, owner, child in children(crates, crate, item):
            yield from walk(crates, owner, child, f"{path}::{identifier(name)}", (*above, item))


def children(crates, crate, module):
    named, globbed = [], []
    for item in map(crate.item, module["inner"]["module"]["items"]):
        use = item["inner"].get("use")
        if item["visibility"] != "public":
            continue
        if use is None:
            named.append((item["name"], crate, item))
        elif use["is_glob"]:
            globbed += children(crates, *resolve(crates, crate, use["id"]))
        else:
            named.append((use["name"], *resolve(crates, crate, use["id"])))
    shadowing = {name for name, _, _ in named}
    return named + [child for child in globbed if child[0] not in shadowing]


def resolve(crates, crate, number):
    """The crate and the item that a `use` names."""
    if str(number) in crate.index:
        return crate, crate.item(number)
    definition = crate.definition(number)
    owner = crates.get(definition[0][0])
    return owner, owner and owner.item(owner.defined[definition])
