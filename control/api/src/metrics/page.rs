//! Writer for the Prometheus text exposition format, version 0.0.4, which all scrapers support.

use std::fmt::{Display, Write};

/// A Prometheus label's name and value.
pub(super) type Label<'t> = (&'static str, &'t str);

/// The Prometheus text of one scrape response, while it is being built.
#[derive(Debug, Default)]
pub(super) struct Page(String);

impl Page {
    pub(super) fn into_text(self) -> String {
        self.0
    }

    /// Adds a metric that has one sample and no labels.
    pub(super) fn add_value(&mut self, name: &str, help: &str, value: impl Display) {
        self.family(name, help, [([], value)]);
    }

    /// Adds a metric family. `name` lacks the prefix `heddle_`, and the samples must have distinct
    /// labels. A name that ends in `_total` makes a counter, and any other a gauge. A family
    /// without samples is omitted.
    pub(super) fn family<'t, L: AsRef<[Label<'t>]>, V: Display>(
        &mut self,
        name: &str,
        help: &str,
        samples: impl IntoIterator<Item = (L, V)>,
    ) {
        let kind = if name.ends_with("_total") { "counter" } else { "gauge" };
        let mut samples = samples.into_iter().peekable();
        if samples.peek().is_none() {
            return;
        }
        let text = &mut self.0;
        // Writing to a string can't fail.
        let _ = writeln!(text, "# HELP heddle_{name} {help}\n# TYPE heddle_{name} {kind}");
        for (labels, value) in samples {
            let _ = write!(text, "heddle_{name}");
            let mut separator = '{';
            for (label, value) in labels.as_ref() {
                let _ = write!(text, "{separator}{label}=\"");
                value.chars().for_each(|c| push_escaped(text, c));
                text.push('"');
                separator = ',';
            }
            let _ = writeln!(text, "{} {value}", if separator == ',' { "}" } else { "" });
        }
    }
}

fn push_escaped(text: &mut String, c: char) {
    match c {
        '\n' => text.push_str("\\n"),
        '\\' | '"' => text.extend(['\\', c]),
        c => text.push(c),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn metric_families_are_written_with_escaped_labels() {
        let mut page = Page::default();
        let samples =
            [([("port", "a"), ("reason", "runt")], 67), ([("port", "q\"\\\n"), ("reason", "")], 1)];
        page.family("drops_total", "Drops.", samples);
        page.add_value("share", "A share.", 0.25);
        page.family("nothing", "Nothing.", [([], 0); 0]);
        let expected = r#"# HELP heddle_drops_total Drops.
# TYPE heddle_drops_total counter
heddle_drops_total{port="a",reason="runt"} 67
heddle_drops_total{port="q\"\\\n",reason=""} 1
# HELP heddle_share A share.
# TYPE heddle_share gauge
heddle_share 0.25
"#;
        assert_eq!(page.into_text(), expected);
    }
}
