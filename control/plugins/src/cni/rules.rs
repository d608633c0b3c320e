//! A container's access rules, which a runtime passes in `args.heddle` or in `CNI_ARGS`. Both also
//! carry the arguments of other programs.

use client::objects::Keys;
use config::policy::Scope;
use serde_json::Value;

use super::error::{Code, Result};
use super::request::Config;
use crate::acl::{self, Misspelt, OPTIONS};

const VARIABLE_PREFIX: &str = "HEDDLE_";

/// The endpoint's keys. Fails for an argument that is meant for heddle, and would have no effect.
pub(super) fn endpoint_keys(config: &Config, cni_args: &str) -> Result<Keys> {
    let mut options = read_args(config.others.get("args"))?;
    for (option, value) in read_variables(cni_args)? {
        if options.get(&option).is_some_and(|other| *other != value) {
            let (in_args, variable) = (args_name(&option), variable_name(&option));
            let message = format!("`{in_args}` and `{variable}` in CNI_ARGS differ; set only one");
            return Err(Code::InvalidConfig.error(message));
        }
        options.insert(option, value);
    }
    let options = options.iter().map(|(option, value)| (option.as_str(), value.clone()));
    Ok(acl::endpoint_keys(options, Scope::Container))
}

fn read_args(args: Option<&Value>) -> Result<Keys> {
    let mut options = Keys::new();
    for (owner, value) in args.and_then(Value::as_object).into_iter().flatten() {
        let is_own = owner.eq_ignore_ascii_case("heddle");
        let Some(entries) = value.as_object() else {
            check_unread(&format!("args.{owner}"), owner, value, is_own, args_name)?;
            continue;
        };
        for (key, value) in entries {
            if owner == "heddle" && OPTIONS.contains(&key.as_str()) {
                options.insert(key.clone(), value.clone());
            } else if is_own || owner == "cni" || acl::has_rules(value) {
                check_unread(&format!("args.{owner}.{key}"), key, value, is_own, args_name)?;
            }
        }
    }
    Ok(options)
}

/// A semicolon ends a value, so `HEDDLE_ACL` is repeated or has line breaks.
fn read_variables(cni_args: &str) -> Result<Keys> {
    let mut options = Keys::new();
    for pair in cni_args.split(';').filter(|pair| !pair.trim().is_empty()) {
        if acl::begins_with_verdict(pair) || options.contains_key("acl") && !pair.contains('=') {
            return Err(Code::InvalidEnvironment.error(format!(
                "CNI_ARGS has `{pair}` after a `;`, which ends a value; write `HEDDLE_ACL=` before each rule, or separate rules by line breaks"
            )));
        }
        let (name, value) = pair.split_once('=').unwrap_or((pair, ""));
        let Some(option) = OPTIONS.into_iter().find(|option| variable_name(option) == name) else {
            let is_own = name.trim().to_ascii_uppercase().starts_with(VARIABLE_PREFIX);
            check_unread(name, name, &value.into(), is_own, variable_name)?;
            continue;
        };
        let earlier = options.get(option).and_then(Value::as_str);
        let text = earlier.map_or_else(|| value.to_owned(), |earlier| format!("{earlier};{value}"));
        options.insert(option.to_owned(), text.into());
    }
    Ok(options)
}

/// Refuses an argument that heddle does not read, if it is in heddle's namespace or is meant for
/// access rules. `spell` gives an option's name in that place.
fn check_unread(
    path: &str,
    key: &str,
    value: &Value,
    is_own: bool,
    spell: fn(&str) -> String,
) -> Result<(), Misspelt> {
    let meant = match acl::meant_option(key, value) {
        Some(option) => spell(option),
        None if is_own => OPTIONS.map(spell).join("` or `"),
        None => return Ok(()),
    };
    Err(Misspelt { found: path.to_owned(), meant })
}

fn args_name(option: &str) -> String {
    format!("args.heddle.{option}")
}

fn variable_name(option: &str) -> String {
    format!("{VARIABLE_PREFIX}{}", option.to_ascii_uppercase())
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn keys_of(args: &Value, cni_args: &str) -> Result<Value> {
        let config = serde_json::from_value(json!({ "args": args })).unwrap();
        endpoint_keys(&config, cni_args).map(Value::Object)
    }

    #[test]
    fn arguments_of_other_programs_are_ignored() {
        let args = json!({
            "cni": { "ips": ["10.66.0.2"], "labels": [{ "key": "app", "value": "deny" }] },
            "org.example": { "acl": "private" }, "heddle": { "acl_audit": true },
        });
        let cni_args = "IgnoreUnknown=1;K8S_POD_NAME=allow;HEDDLE_ACL=deny any to label:a=b;\
                        HEDDLE_ACL=allow any;IP=10.66.0.3;MAC=02:00:00:00:00:03;";
        let expected = json!({
            "acl": "deny any to label:a=b;allow any", "acl_audit": true, "acl_scope": "container",
        });
        assert_eq!(keys_of(&args, cni_args), Ok(expected));
    }

    #[test]
    fn argument_without_effect_is_refused_with_the_spelling_that_works() {
        for (args, cni_args, advice) in [
            (json!({ "heddle": { "acls": "deny any" } }), "", "write `args.heddle.acl`"),
            (json!({ "heddle": { "colour": 1 } }), "", "or `args.heddle.dns_filter`"),
            (json!({ "Heddle": { "acl": "deny any" } }), "", "write `args.heddle.acl`"),
            (json!({ "heddle": "deny any" }), "", "write `args.heddle.acl`"),
            (json!({ "cni": { "acl": [] } }), "", "write `args.heddle.acl`"),
            (json!({ "hedle": { "acl": "deny any" } }), "", "write `args.heddle.acl`"),
            (json!({ "acl": "deny any" }), "", "write `args.heddle.acl`"),
            (json!({ "heddle": { "acl": "allow any" } }), "HEDDLE_ACL=deny any", "set only one"),
            (Value::Null, "HEDDLE_ACLS=deny any", "write `HEDDLE_ACL`"),
            (Value::Null, "ACL=deny any", "write `HEDDLE_ACL`"),
            (Value::Null, "heddle_dns_filter=1", "write `HEDDLE_DNS_FILTER`"),
            (Value::Null, "HEDDLE_ACL=allow tcp; deny any to label:a=b", "line breaks"),
            (Value::Null, "HEDDLE_ACL=allow tcp;dny any", "line breaks"),
        ] {
            let error = keys_of(&args, cni_args).unwrap_err().to_string();
            assert!(error.contains(advice), "{args} {cni_args}: {error}");
        }
    }
}
