//! Reads and writes reports as `report.json` and `report.html`.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use serde::Deserialize;
use thiserror::Error;

use super::{Document, SCHEMA};

/// An error in reading or writing a report.
#[derive(Debug, Error)]
#[expect(missing_docs, reason = "the messages describe the variants")]
pub enum Error {
    #[error("{}: {source}", path.display())]
    File { path: PathBuf, source: io::Error },
    #[error("{}: not a report of `heddle perf`: {source}", path.display())]
    Json { path: PathBuf, source: serde_json::Error },
    #[error("{}: unsupported report format `{found}`: expected `{SCHEMA}`", path.display())]
    Schema { path: PathBuf, found: String },
}

/// Only the `schema` field of a report, which is read first to check the format version.
#[derive(Deserialize)]
struct VersionField {
    schema: String,
}

impl Document {
    /// Reads a report that [`Self::json`] produced.
    ///
    /// # Errors
    ///
    /// [`Error::File`] if the file cannot be read, [`Error::Schema`] for another format version,
    /// and [`Error::Json`] if it is not a report.
    pub fn read(path: &Path) -> Result<Self, Error> {
        let text = fs::read_to_string(path).map_err(|source| file_error(path, source))?;
        let json_error = |source| Error::Json { path: path.to_owned(), source };
        let VersionField { schema } = serde_json::from_str(&text).map_err(json_error)?;
        if schema != SCHEMA {
            return Err(Error::Schema { path: path.to_owned(), found: schema });
        }
        serde_json::from_str(&text).map_err(json_error)
    }

    /// The report as JSON, which `perf/report.schema.json` describes.
    pub fn json(&self) -> String {
        // Serialising strings and numbers cannot fail.
        serde_json::to_string_pretty(self).unwrap_or_default()
    }

    /// Writes `report.json` and `report.html` into a directory, which is created if necessary.
    pub fn write(&self, directory: &Path) -> Result<(), Error> {
        self.write_with_page(directory, self.html())
    }

    /// Like [`Self::write`], with `page` as `report.html`.
    pub fn write_with_page(&self, directory: &Path, page: String) -> Result<(), Error> {
        fs::create_dir_all(directory).map_err(|source| file_error(directory, source))?;
        let write = |name, text| {
            let path = directory.join(name);
            fs::write(&path, text).map_err(|source| file_error(&path, source))
        };
        write("report.json", self.json() + "\n")?;
        write("report.html", page)
    }
}

fn file_error(path: &Path, source: io::Error) -> Error {
    Error::File { path: path.to_owned(), source }
}

#[cfg(test)]
mod tests {
    use super::super::tests::document;
    use super::*;

    #[test]
    fn report_round_trips_through_its_files() {
        let directory = tempfile::tempdir().unwrap();
        let (document, subdirectory) = (document(), directory.path().join("a/b"));
        document.write(&subdirectory).unwrap();
        assert_eq!(Document::read(&subdirectory.join("report.json")).unwrap(), document);
        let page = fs::read_to_string(subdirectory.join("report.html")).unwrap();
        assert!(page.starts_with("<!DOCTYPE html>"));
    }

    #[test]
    fn invalid_report_files_give_specific_errors() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let read_error = |text: &str| {
            fs::write(file.path(), text).unwrap();
            Document::read(file.path()).unwrap_err().to_string()
        };
        let path = file.path().display().to_string();
        let schema_error = read_error(r#"{"schema": "heddle-perf/67", "figures": {}}"#);
        let expected = format!("unsupported report format `heddle-perf/67`: expected `{SCHEMA}`");
        assert_eq!(schema_error, format!("{path}: {expected}"));
        assert!(read_error("{\n\n7}").ends_with("key must be a string at line 3 column 1"));
        assert!(read_error("{}").contains("missing field `schema`"));
        let field_error = read_error(&format!("{{\"schema\": \"{SCHEMA}\"}}"));
        assert!(field_error.contains("missing field `command`"), "{field_error}");
        let result = Document::read(Path::new("/nonexistent/report.json"));
        std::assert_matches!(result, Err(Error::File { .. }));
    }
}
