//! The file from which `heddle-isolation.service` restores the nftables tables at boot. It is a
//! script for `nft`, so that the tables exist even if heddle cannot run.
//!
//! Each table has a section, which begins with a comment that names it. A stored file without
//! such a comment is all the section [`PORTS_SECTION`].

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::{fs, io};

use base::files::write_private;

/// The section that isolates ports of kind `device`.
pub(crate) const PORTS_SECTION: &str = "ports";
const FILE_NAME: &str = "isolated-by-name";
const HEADING: &str = "# section: ";

/// One section. It exists while its table may, so that a host without the table does not need
/// nftables.
#[derive(Debug)]
pub(super) struct BootScript {
    state: PathBuf,
    section: &'static str,
}

impl BootScript {
    pub(super) fn new(state: &Path, section: &'static str) -> Self {
        Self { state: state.to_owned(), section }
    }

    pub(super) fn exists(&self) -> bool {
        self.read_sections().is_ok_and(|sections| sections.contains_key(self.section))
    }

    /// Replaces the section, or removes it.
    pub(super) fn set(&self, commands: Option<String>) -> io::Result<()> {
        let mut sections = self.read_sections()?;
        sections.remove(self.section);
        sections.extend(commands.map(|commands| (self.section.to_owned(), commands)));
        let sections = sections.iter().map(|(name, text)| format!("{HEADING}{name}\n{text}"));
        store_for_boot(&self.state, FILE_NAME, &String::from_iter(sections))
    }

    fn read_sections(&self) -> io::Result<BTreeMap<String, String>> {
        match fs::read(self.state.join(FILE_NAME)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(BTreeMap::new()),
            result => Ok(parse_sections(&String::from_utf8_lossy(&result?))),
        }
    }
}

/// Writes a file of the state directory, or removes it if `text` is empty.
pub(crate) fn store_for_boot(state: &Path, name: &str, text: &str) -> io::Result<()> {
    let path = state.join(name);
    if text.is_empty() {
        return if path.exists() { fs::remove_file(path) } else { Ok(()) };
    }
    // A restart must not wait for the disk.
    if fs::read(path).is_ok_and(|old| old == text.as_bytes()) {
        return Ok(());
    }
    write_private(state, name, text)
}

/// The commands that replace a table by one with a single filter chain.
pub(crate) fn table_commands(
    table: &str,
    chain: &str,
    (hook, priority): (&str, i32),
    rules: &[String],
) -> String {
    let rules = rules.iter().map(|rule| format!("add rule {table} {chain} {rule}\n"));
    format!(
        "add table {table}\n\
         delete table {table}\n\
         add table {table}\n\
         add chain {table} {chain} {{ type filter hook {hook} priority {priority}; }}\n{}",
        String::from_iter(rules)
    )
}

fn parse_sections(text: &str) -> BTreeMap<String, String> {
    if !text.starts_with(HEADING) {
        return [(PORTS_SECTION.to_owned(), text.to_owned())].into();
    }
    let sections = text.split(HEADING).filter_map(|section| section.split_once('\n'));
    sections.map(|(name, commands)| (name.to_owned(), commands.to_owned())).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_section_leaves_the_others_and_the_file_ends_with_the_last() {
        for released_text in ["", "add table inet old\n"] {
            let state = tempfile::tempdir().unwrap();
            let path = state.path().join(FILE_NAME);
            fs::write(&path, released_text).unwrap();
            let [ports, sites] =
                [PORTS_SECTION, "sites"].map(|section| BootScript::new(state.path(), section));
            assert!(ports.exists() && !sites.exists());
            sites.set(Some("add table inet new\n".to_owned())).unwrap();
            assert!(ports.exists() && sites.exists());
            assert!(fs::read_to_string(&path).unwrap().contains(released_text));
            ports.set(None).unwrap();
            assert_eq!(
                fs::read_to_string(&path).unwrap(),
                "# section: sites\nadd table inet new\n"
            );
            sites.set(None).unwrap();
            assert!(!path.exists());
        }
    }
}
