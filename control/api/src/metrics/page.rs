//! Writer for the Prometheus text exposition format, version 0.0.4, which all scrapers support.

use std::fmt::{Display, Write};

/// The HTTP content type of a page.
pub(super) const CONTENT_TYPE: &str = "text/plain; version=0.0.4; charset=utf-8";

/// A label and its value.
pub(super) type Label<'t> = (&'static str, &'t str);

/// The labels of a family that has one sample.
pub(super) const NONE: [Label<'static>; 0] = [];

/// A page that is being written.
#[derive(Debug, Default)]
pub(super) struct Page(String);

impl Page {
    /// Adds a counter family: its name without `heddle_`, its HELP text, and samples with distinct
    /// labels. A family without samples is omitted.
    pub(super) fn counters<'t, L: AsRef<[Label<'t>]>, V: Display>(
        &mut self,
        name: &str,
        help: &str,
        samples: impl IntoIterator<Item = (L, V)>,
    ) {
        self.add("counter", name, help, samples);
    }

    /// Adds a gauge family, like [`Self::counters`].
    pub(super) fn gauges<'t, L: AsRef<[Label<'t>]>, V: Display>(
        &mut self,
        name: &str,
        help: &str,
        samples: impl IntoIterator<Item = (L, V)>,
    ) {
        self.add("gauge", name, help, samples);
    }

    pub(super) fn into_text(self) -> String {
        self.0
    }

    fn add<'t, L: AsRef<[Label<'t>]>, V: Display>(
        &mut self,
        kind: &str,
        name: &str,
        help: &str,
        samples: impl IntoIterator<Item = (L, V)>,
    ) {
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

/// Appends a character of a label value, escaped.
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
        page.counters("drops_total", "Drops.", samples);
        page.gauges("share", "A share.", [(NONE, 0.25)]);
        page.gauges("nothing", "Nothing.", [(NONE, 0); 0]);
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
