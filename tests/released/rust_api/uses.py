"""Writes the code of a caller of each public item. The generators yield `(label, line of Rust)`."""
from dataclasses import replace

from .rustdoc import identifier, tagged
from .syntax import Generics, Unnameable, angled, parameter

# Of the traits that the compiler implements, those that are checked.
AUTO_TRAITS = ("Send", "Sync")


def of_item(printer, path, item):
    kind, inner = tagged(item["inner"]) if item else (None, None)
    match kind:
        case "function":
            yield f"call {path}", call(printer, Generics(), path, inner)
        case "constant" | "static":
            yield f"value {path}", value(printer, Generics(), path, inner)
        case "type_alias":
            generics = printer.generics(inner["generics"])
            yield f"type {path}", same_type(generics, path + angled(generics.names), inferred(printer, inner["type"]))
        case "struct" | "enum":
            yield from of_type(printer, path, item)
        case "trait":
            yield from of_trait(printer, path, inner)
        case "module":
            yield f"path {path}", f"use {path}::{{self as _}};"
        case _:
            yield f"path {path}", f"use {path} as _;"


def inferred(printer, node):
    """The type, or `_` if a caller cannot name it."""
    try:
        return printer.type(node)
    except Unnameable:
        return "_"


def same_type(generics, one, other):
    return generics.function(f"v: *const {one}", f"let _: *const {other} = v;")


def value(printer, generics, path, inner):
    return generics.function("", f"let v = &{path}; let _: *const {inferred(printer, inner['type'])} = v;")


def call(printer, outer, path, function):
    """A function with the released signature, which passes its arguments on."""
    own, header, signature = printer.generics(function["generics"]), function["header"], function["sig"]
    generics, inputs, returning = outer + own, [inferred(printer, node) for _, node in signature["inputs"]], printer
    if inputs and signature["inputs"][0][0] == "self" and inputs[0].startswith("&"):
        # A free function has no elision rule for `self`.
        if inputs[0].startswith("&'_"):
            generics += parameter("'receiver")
            inputs[0] = inputs[0].replace("'_", "'receiver", 1)
        returning = replace(printer, elided=inputs[0].split()[0][1:])
    output = inferred(returning, signature["output"]) if signature["output"] else None
    types = angled([name for name in own.names if name[0] != "'"])
    arguments = ", ".join("any()" if text == "_" else f"a{at}" for at, text in enumerate(inputs))
    body = f"{path}{types and '::' + types}({arguments}){'.await' * header['is_async']}"
    if output == "_":
        output, body = None, f"std::mem::forget({body})"
    declared = ", ".join(f"a{at}: {text}" for at, text in enumerate(inputs) if text != "_")
    return qualifiers(header) + generics.function(declared, body, output)


def qualifiers(header):
    return "".join(f"{word} " for word in ("const", "async", "unsafe") if header[f"is_{word}"])


def of_type(printer, path, item):
    """The members of a type with several paths are used through one of them."""
    kind, inner = tagged(item["inner"])
    generics, preferred = printer.generics(inner["generics"]), printer.name_of(printer.crate.definition(item["id"]))
    printer = replace(printer, self_type=path + angled(generics.names))
    yield f"type {path}", same_type(generics, printer.self_type, preferred + angled(generics.names))
    # A type alias offers neither the import of variants nor the constructor of a tuple struct.
    if kind == "enum":
        yield f"path {path}", f"use {path}::*;"
    elif path == preferred or tagged(inner["kind"])[0] != "plain":
        yield from literal(printer, generics, path, item)
    if path == preferred:
        yield from (of_enum if kind == "enum" else of_struct)(printer, generics, path, item)
        for block in map(printer.crate.item, inner["impls"]):
            yield from of_impl(printer, path, block["inner"]["impl"], generics)


def fields(printer, item):
    """The types of the public fields of a struct or variant by name, and whether it has no other field."""
    form, inner = tagged(tagged(item["inner"])[1]["kind"])
    numbers = inner or []
    if inner and form != "tuple":
        numbers = inner["fields"] + [None] * inner["has_stripped_fields"]
    public = [printer.crate.item(number) for number in numbers if number is not None]
    types = {identifier(field["name"]): inferred(printer, field["inner"]["struct_field"]) for field in public}
    return types, None not in numbers


def literal(printer, generics, path, item):
    names, is_complete = fields(printer, item)
    if not is_complete or "non_exhaustive" in item["attrs"]:
        return
    form, inner = tagged(tagged(item["inner"])[1]["kind"])
    if form == "tuple":
        values = f"({', '.join('any()' for _ in names)})"
    else:
        values = f" {{ {', '.join(f'{name}: any()' for name in names)} }}" if inner else ""
    yield f"literal {path}", generics.function("", path + values, printer.self_type)


def of_struct(printer, generics, path, item):
    for name, text in fields(printer, item)[0].items():
        body = f"let _: *const {text} = &raw const v.{name};"
        yield f"field {path}.{name}", generics.function(f"v: &{printer.self_type}", body)


def of_enum(printer, generics, path, item):
    variants = {f"{path}::{one['name']}": one for one in map(printer.crate.item, item["inner"]["enum"]["variants"])}
    arms = [f"{variant} {{ .. }}" for variant in variants] + ["_"] * ("non_exhaustive" in item["attrs"])
    body = f"match v {{ {' '.join(arm + ' => {}' for arm in arms)} }}"
    yield f"match {path}", generics.function(f"v: {printer.self_type}", body)
    for variant, one in variants.items():
        yield from literal(printer, generics, variant, one)
        for name, text in fields(printer, one)[0].items():
            body = f"if let {variant} {{ {name}: field, .. }} = v {{ let _: *const {text} = field; }}"
            yield f"field {variant}.{name}", generics.function(f"v: &{printer.self_type}", body)


def of_impl(printer, path, block, type_generics=Generics()):
    trait = block["trait"]
    if block["blanket_impl"] or block["is_negative"] or block["is_synthetic"] and trait["path"] not in AUTO_TRAITS:
        return
    header = replace(printer, elided="'elided")
    try:
        printer = replace(printer, self_type=header.type(block["for"]))
        generics, bound = printer.generics(block["generics"]), header.path(trait) if trait else ""
    except Unnameable:
        return
    if block["is_synthetic"]:
        # rustdoc omits the bounds that the type itself has.
        generics = type_generics + Generics((), generics.predicates)
    if "'elided" in printer.self_type + bound:
        borrowed = [name for name in generics.names if f"&'elided {name}" in bound]
        generics += parameter("'elided", *(f"{name}: 'elided" for name in borrowed))
    items = list(map(printer.crate.item, block["items"]))
    if trait is None:
        public = [item for item in items if item["visibility"] == "public"]
        yield from of_members(printer, generics, path, f"<{printer.self_type}>", public)
    elif bound != "std::ops::Drop":
        yield f"impl {bound} for {printer.self_type}", implements(printer, generics, bound, items)


def implements(printer, generics, bound, items):
    this = printer.self_type
    body = "".join(
        f"let _: PhantomData<{inferred(printer, inner['type'])}> = PhantomData::<<{this} as {bound}>::{item['name']}>; "
        for item in items
        if (inner := item["inner"].get("assoc_type")) and not inner["generics"]["params"]
    )
    if generics.parameters or body:
        return generics.function(f"v: *const {this}", body + "v", f"*const (impl {bound} + ?Sized)")
    # rustc proves a predicate that has no parameters. This compiles faster than a function.
    return f"enum E where {this}: {bound} {{}}"


def of_members(printer, generics, path, qualified, items):
    for item in items:
        name, (kind, inner) = identifier(item["name"]), tagged(item["inner"])
        if kind == "function":
            yield f"call {path}::{name}", call(printer, generics, f"{qualified}::{name}", inner)
        elif kind == "assoc_const":
            yield f"value {path}::{name}", value(printer, generics, f"{qualified}::{name}", inner)


def of_trait(printer, path, trait):
    printer = replace(printer, self_type="This")
    generics, items = printer.generics(trait["generics"]), list(map(printer.crate.item, trait["items"]))
    bound = path + angled(generics.names)
    bounded = generics + parameter("This", f"This: {bound}")
    supertraits = printer.bounds(trait["bounds"]) or "Sized"
    yield f"supertraits {path}", implements(printer, bounded, supertraits, [])
    yield from of_members(printer, bounded, path, f"<This as {bound}>", items)
    required = [item for item in items if not any(map(tagged(item["inner"])[1].get, ("has_body", "value")))]
    blocks = [printer.crate.item(number)["inner"]["impl"] for number in trait["implementations"]]
    # An empty trait with a blanket implementation is an alias of its supertraits, and callers cannot implement it.
    if items or not any("generic" in block["for"] for block in blocks):
        yield f"implement {path}", implementation(printer, bound, trait, required)
        yield f"override {path}", implementation(printer, bound, trait, items)
    if trait["is_dyn_compatible"] and not any("assoc_type" in item["inner"] for item in items):
        yield f"dyn {path}", generics.function(f"_: &dyn {bound}", "")
    for block in blocks:
        yield from of_impl(printer, path, block)


def implementation(printer, bound, trait, items):
    """Implements a trait for a generic type, so that supertraits and associated types are only assumed."""
    printer = replace(printer, self_type="Self")
    own = parameter("Inner", f"Self: {printer.bounds(trait['bounds'])}")
    for item in items:
        if inner := item["inner"].get("assoc_type"):
            own += parameter(item["name"], f"{item['name']}: {printer.bounds(inner['bounds'])}")
    generics, this = printer.generics(trait["generics"]) + own, f"Own<({', '.join(own.names)},)>"
    body = " ".join(definition(printer, identifier(item["name"]), *tagged(item["inner"])) for item in items)
    head = f"{'unsafe ' * trait['is_unsafe']}impl{generics.declared} {bound} for {this}{generics.where}"
    return f"struct Own<T>(T); {head} {{ {body} }}"


def definition(printer, name, kind, inner):
    if kind == "assoc_type":
        return f"type {name}{printer.generics(inner['generics']).declared} = {name};"
    if kind == "assoc_const":
        return f"const {name}: {printer.type(inner['type'])} = any();"
    signature = inner["sig"]
    inputs = ", ".join(f"{'self' if given == 'self' else '_'}: {printer.type(node)}" for given, node in signature["inputs"])
    output = signature["output"] and printer.type(signature["output"])
    return qualifiers(inner["header"]) + printer.generics(inner["generics"]).function(inputs, "any()", output, name)
