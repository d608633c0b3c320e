//! Runs CNI network configuration lists as `cnitool` does (specification 1.1.0, section 3).

use std::collections::HashMap;

use perf::lab::host::Container;
use serde_json::{Map, Value};

use crate::Runtime;

/// A network configuration list, and the containers that are attached to its network.
#[derive(Debug)]
pub struct Cnitool<'r> {
    runtime: &'r Runtime,
    conflist: Value,
    attachments: HashMap<String, Attachment>,
}

/// The state that a runtime keeps for a container from ADD to DEL.
#[derive(Debug, Clone, Default)]
struct Attachment {
    /// The values of `CAP_ARGS`.
    capability_args: Value,
    /// The result of the last plugin.
    prev_result: Value,
}

impl<'r> Cnitool<'r> {
    /// Creates a runner for a CNI configuration list, with no containers attached.
    pub fn new(runtime: &'r Runtime, conflist: Value) -> Self {
        Self { runtime, conflist, attachments: HashMap::new() }
    }

    /// Runs ADD for a container. Like the other methods, returns the error of the first plugin that
    /// fails.
    pub fn add(&mut self, container: &Container, capability_args: Value) -> Result<Value, Value> {
        let mut attachment = Attachment { capability_args, prev_result: Value::Null };
        for plugin in self.plugins() {
            let request = self.plugin_input(plugin, &attachment);
            attachment.prev_result = self.runtime.run("ADD", container, &request)?;
        }
        let result = attachment.prev_result.clone();
        self.attachments.insert(container.netns_name().to_owned(), attachment);
        Ok(result)
    }

    /// Runs CHECK for a container.
    pub fn check(&self, container: &Container) -> Result<(), Value> {
        let attachment = &self.attachments[container.netns_name()];
        let run_check =
            |plugin| self.runtime.run("CHECK", container, &self.plugin_input(plugin, attachment));
        self.plugins().iter().try_for_each(|plugin| run_check(plugin).map(assert_no_output))
    }

    /// Runs DEL for a container, which need not be attached.
    pub fn del(&mut self, container: &Container) -> Result<(), Value> {
        let attachment = self.attachments.get(container.netns_name()).cloned().unwrap_or_default();
        let run_del =
            |plugin| self.runtime.run("DEL", container, &self.plugin_input(plugin, &attachment));
        self.plugins().iter().rev().try_for_each(|plugin| run_del(plugin).map(assert_no_output))?;
        self.attachments.remove(container.netns_name());
        Ok(())
    }

    /// Runs STATUS or GC. `valid` is the list of attachments that GC must keep, which the real
    /// `cnitool` never sends.
    pub fn run_for_network(&self, command: &str, valid: Option<Value>) -> Result<(), Value> {
        self.plugins().iter().try_for_each(|plugin| {
            let mut request = self.plugin_input(plugin, &Attachment::default());
            if let Some(valid) = &valid {
                request["cni.dev/valid-attachments"] = valid.clone();
            }
            let cni_env = Runtime::cni_variables(command, "", "", "");
            self.runtime.call(&cni_env, &request).map(assert_no_output)
        })
    }

    fn plugins(&self) -> &[Value] {
        self.conflist["plugins"].as_array().unwrap()
    }

    /// Builds the JSON input of a plugin. Its `runtimeConfig` has only the arguments for which the
    /// plugin declares a capability.
    fn plugin_input(&self, plugin: &Value, attachment: &Attachment) -> Value {
        let mut request = plugin.as_object().unwrap().clone();
        for key in ["name", "cniVersion"] {
            request.insert(key.to_owned(), self.conflist[key].clone());
        }
        let capabilities = request.remove("capabilities").unwrap_or_default();
        let capability_args = attachment.capability_args.as_object().cloned().unwrap_or_default();
        let runtime_config: Map<_, _> =
            capability_args.into_iter().filter(|(name, _)| capabilities[name] == true).collect();
        if !runtime_config.is_empty() {
            request.insert("runtimeConfig".to_owned(), runtime_config.into());
        }
        if !attachment.prev_result.is_null() {
            request.insert("prevResult".to_owned(), attachment.prev_result.clone());
        }
        request.into()
    }
}

/// Asserts that a successful command printed nothing. CNI specifies a result only for ADD.
fn assert_no_output(output: Value) {
    assert_eq!(output, Value::Null);
}
