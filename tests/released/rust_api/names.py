"""Chooses the path by which a caller names each type and trait."""
from itertools import combinations

# Crates that callers use through another one.
FACADES = {
    "alloc": "std",
    "core": "std",
    "clap_builder": "clap",
    "http": "hyper::http",
    "rustls_pki_types": "rustls::pki_types",
    "serde_core": "serde",
}
# Items whose public path is not a part of their defining path.
MOVED = {
    ("rustix", "pid", "Pid"): ("rustix", "process", "Pid"),
    ("rustls", "crypto", "signer", "CertifiedKey"): ("rustls", "sign", "CertifiedKey"),
    ("serde_json", "raw", "RawValue"): ("serde_json", "value", "RawValue"),
}


def own_names(items):
    """Prefers the defining crate and the defined name to aliases, then the shortest path."""
    paths = {}
    for path, crate, item in items:
        if definition := item and crate.definition(item["id"]):
            paths.setdefault(definition, []).append(path.split("::"))
    return {
        (defined, kind): "::".join(min(found, key=lambda p: (p[0] != defined[0], p[-1] != defined[-1], len(p), p)))
        for (defined, kind), found in paths.items()
    }


def foreign_names(build, definitions):
    """rustdoc gives only the defining path of a third party's item, so rustc tries it with modules left out."""
    imports = {definition: {f"use {path};": path for path in candidates(definition[0])} for definition in definitions}
    rejected = build.rejected([line for lines in imports.values() for line in lines])
    return {
        definition: next((path for line, path in lines.items() if line not in rejected), None)
        for definition, lines in imports.items()
    }


def candidates(path):
    crate, *modules, name = MOVED.get(path, path)
    kept = [modules[:count] for count in range(len(modules), -1, -1)]
    kept += [some for count in range(len(modules), 0, -1) for some in combinations(modules, count)]
    return ["::".join([FACADES.get(crate, crate), *some, name]) for some in kept]
