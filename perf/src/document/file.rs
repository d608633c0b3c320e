//! Reads and writes reports as `report.json` and `report.html`.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use serde::Deserialize;
use thiserror::Error;

use super::{Document, SCHEMA};

/// Why a document can't be read or written.
#[derive(Debug, Error)]
pub enum Error {
    /// A file or directory failed.
    #[error("{}: {source}", path.display())]
    File {
        /// The file or directory.
        path: PathBuf,
        /// What the kernel said.
        source: io::Error,
    },
    /// The file is no report.
    #[error("{}: not a report of `heddle perf`: {source}", path.display())]
    Json {
        /// The file.
        path: PathBuf,
        /// What is wrong with it, and where.
        source: serde_json::Error,
    },
    /// Another heddle wrote the report.
    #[error("{}: unsupported report format `{found}`: expected `{SCHEMA}`", path.display())]
    Schema {
        /// The file.
        path: PathBuf,
        /// The form that it says it has.
        found: String,
    },
}

/// What every form of a report begins with.
#[derive(Deserialize)]
struct Head {
    schema: String,
}

impl Document {
    /// Reads what [`Self::json`] made.
    ///
    /// # Errors
    ///
    /// [`Error::File`] when the file can't be read, [`Error::Schema`] when it has another form, and
    /// [`Error::Json`] when it is something else.
    pub fn read(path: &Path) -> Result<Self, Error> {
        let text = fs::read_to_string(path).map_err(|source| failed(path, source))?;
        let json = |source| Error::Json { path: path.to_owned(), source };
        let Head { schema } = serde_json::from_str(&text).map_err(json)?;
        if schema != SCHEMA {
            return Err(Error::Schema { path: path.to_owned(), found: schema });
        }
        serde_json::from_str(&text).map_err(json)
    }

    /// For programs: `perf/report.schema.json` describes it.
    pub fn json(&self) -> String {
        // Strings and numbers only: nothing in it can fail.
        serde_json::to_string_pretty(self).unwrap_or_default()
    }

    /// Writes `report.json` and `report.html` into a directory, which is made if there is none.
    ///
    /// # Errors
    ///
    /// [`Error::File`] when one can't be written.
    pub fn write(&self, directory: &Path) -> Result<(), Error> {
        fs::create_dir_all(directory).map_err(|source| failed(directory, source))?;
        let write = |name, text| {
            let path = directory.join(name);
            fs::write(&path, text).map_err(|source| failed(&path, source))
        };
        write("report.json", self.json() + "\n")?;
        write("report.html", self.html())
    }
}

fn failed(path: &Path, source: io::Error) -> Error {
    Error::File { path: path.to_owned(), source }
}

#[cfg(test)]
mod tests {
    use super::super::tests::document;
    use super::*;

    #[test]
    fn what_was_written_is_read() {
        let directory = tempfile::tempdir().unwrap();
        let (document, made) = (document(), directory.path().join("a/b"));
        document.write(&made).unwrap();
        assert_eq!(Document::read(&made.join("report.json")).unwrap(), document);
        assert!(
            fs::read_to_string(made.join("report.html")).unwrap().starts_with("<!DOCTYPE html>")
        );
    }

    #[test]
    fn a_file_that_is_no_report_says_what_it_is() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let refused = |text: &str| {
            fs::write(file.path(), text).unwrap();
            Document::read(file.path()).unwrap_err().to_string()
        };
        let path = file.path().display().to_string();
        let other = refused(r#"{"schema": "heddle-perf/67", "figures": {}}"#);
        assert_eq!(
            other,
            format!("{path}: unsupported report format `heddle-perf/67`: expected `{SCHEMA}`")
        );
        assert!(refused("{\n\n7}").ends_with("key must be a string at line 3 column 1"));
        assert!(refused("{}").contains("missing field `schema`"));
        let short = refused(&format!("{{\"schema\": \"{SCHEMA}\"}}"));
        assert!(short.contains("missing field `command`"), "{short}");
        let missing = Document::read(Path::new("/nonexistent/report.json"));
        assert!(matches!(missing, Err(Error::File { .. })));
    }
}
