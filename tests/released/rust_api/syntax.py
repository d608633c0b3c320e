"""Prints the types, bounds and generics of rustdoc's JSON as Rust."""
from dataclasses import dataclass, replace
from typing import Callable

from .rustdoc import Crate, tagged


class Unnameable(Exception):
    """A type or trait has no public path."""


def angled(parts):
    return f"<{', '.join(parts)}>" if parts else ""


@dataclass(frozen=True)
class Generics:
    """Parameters as `(name, declaration)`, and the predicates of a where clause."""

    parameters: tuple = ()
    predicates: tuple = ()

    def __add__(self, other):
        parameters = sorted(self.parameters + other.parameters, key=lambda parameter: parameter[0][0] != "'")
        return Generics(tuple(parameters), self.predicates + other.predicates)

    @property
    def names(self):
        return [name for name, _ in self.parameters]

    @property
    def declared(self):
        return angled([declaration for _, declaration in self.parameters])

    @property
    def where(self):
        return f" where {', '.join(self.predicates)}" if self.predicates else ""

    def function(self, inputs, body, output=None, name="f"):
        return f"fn {name}{self.declared}({inputs}){f' -> {output}' if output else ''}{self.where} {{ {body} }}"


def parameter(name, *predicates):
    return Generics(((name, name),), predicates)


@dataclass(frozen=True)
class Printer:
    crate: Crate
    name_of: Callable
    self_type: str = "Self"
    # What an elided lifetime is printed as.
    elided: str = "'_"

    def type(self, node):
        kind, inner = tagged(node)
        match kind:
            case "resolved_path":
                return self.path(inner)
            case "generic" | "primitive":
                return {"Self": self.self_type, "never": "!"}.get(inner, inner)
            case "tuple":
                return f"({' '.join(self.type(part) + ',' for part in inner)})"
            case "slice":
                return f"[{self.type(inner)}]"
            case "array":
                return f"[{self.type(inner['type'])}; {inner['len']}]"
            case "borrowed_ref":
                return f"&{self.lifetime(inner['lifetime'])} {'mut ' * inner['is_mutable']}{self.type(inner['type'])}"
            case "raw_pointer":
                return f"*{'mut' if inner['is_mutable'] else 'const'} {self.type(inner['type'])}"
            case "impl_trait":
                return f"(impl {self.bounds(inner)})"
            case "dyn_trait":
                lifetime = [self.lifetime(inner["lifetime"])] if inner["lifetime"] else []
                return f"(dyn {' + '.join([*map(self.trait, inner['traits']), *lifetime])})"
            case "function_pointer":
                signature = self.parenthesized([part for _, part in inner["sig"]["inputs"]], inner["sig"]["output"])
                return f"{self.binder(inner)}{'unsafe ' * inner['header']['is_unsafe']}fn{signature}"
            case "qualified_path":
                trait = f" as {self.path(inner['trait'])}" if inner["trait"]["path"] else ""
                return f"<{self.type(inner['self_type'])}{trait}>::{inner['name']}{self.arguments(inner['args'])}"
        raise NotImplementedError(node)

    def lifetime(self, name):
        return self.elided if name in (None, "'_") else name

    def path(self, node):
        name = self.name_of(self.crate.definition(node["id"]))
        if name is None:
            raise Unnameable(node["path"])
        return name + self.arguments(node["args"])

    def arguments(self, node):
        if node is None:
            return ""
        kind, inner = tagged(node)
        if kind == "parenthesized":
            return self.parenthesized(inner["inputs"], inner["output"])
        return angled([*map(self.argument, inner["args"]), *map(self.constraint, inner["constraints"])])

    def parenthesized(self, inputs, output):
        nested = replace(self, elided="'_")
        return f"({', '.join(map(nested.type, inputs))})" + (f" -> {nested.type(output)}" if output else "")

    def argument(self, node):
        kind, inner = tagged(node)
        if kind == "const":
            return inner["expr"]
        return self.type(inner) if kind == "type" else self.lifetime(inner)

    def constraint(self, node):
        kind, inner = tagged(node["binding"])
        return node["name"] + (f" = {self.argument(inner)}" if kind == "equality" else f": {self.bounds(inner)}")

    def binder(self, node):
        names = [lifetime["name"] for lifetime in node["generic_params"]]
        return f"for{angled(names)} " if names else ""

    def trait(self, node):
        return self.binder(node) + "?" * (node.get("modifier") == "maybe") + self.path(node["trait"])

    def bounds(self, nodes):
        return " + ".join(self.bound(*tagged(node)) for node in nodes)

    def bound(self, kind, inner):
        if kind == "use":
            return f"use<{', '.join(map(self.argument, inner))}>"
        return self.trait(inner) if kind == "trait_bound" else self.lifetime(inner)

    def generics(self, node):
        named = [one for one in node["params"] if not tagged(one["kind"])[1].get("is_synthetic")]
        return Generics(tuple(map(self.parameter, named)), tuple(map(self.predicate, node["where_predicates"])))

    def parameter(self, node):
        name, (kind, inner) = node["name"], tagged(node["kind"])
        if kind == "const":
            return name, f"const {name}: {self.type(inner['type'])}"
        bounds = self.bounds(inner["bounds"]) if kind == "type" else " + ".join(inner["outlives"])
        return name, f"{name}: {bounds}" if bounds else name

    def predicate(self, node):
        kind, inner = tagged(node)
        if kind == "lifetime_predicate":
            return f"{inner['lifetime']}: {' + '.join(inner['outlives'])}"
        return f"{self.binder(inner)}{self.type(inner['type'])}: {self.bounds(inner['bounds'])}"
