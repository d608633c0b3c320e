//! A release: its folder in `tests/released`, and its binary.

use serde::Deserialize;
use tests::prelude::*;

const FIXTURE_DIR: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/released");
const BINARY_DIR: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../target/released");

/// The file or folder with this name in each release that has one.
pub(crate) fn fixtures_named(name: &str) -> impl Iterator<Item = PathBuf> {
    let folders = fs::read_dir(FIXTURE_DIR).unwrap();
    folders.map(move |folder| folder.unwrap().path().join(name)).filter(|path| path.exists())
}

/// A release with the contents of its `objects.toml`.
#[derive(Clone, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Release {
    #[serde(skip)]
    pub(crate) name: String,
    pub(crate) docker_options: BTreeMap<String, String>,
    /// Additional API objects in the order of creation.
    #[serde(default, rename = "object")]
    pub(crate) objects: Vec<Object>,
    /// The API routes of the plugin data tables in which the tests create a record.
    #[serde(default)]
    pub(crate) record_tables: Vec<String>,
}

/// An object of the API. Its name is the last segment of its route.
#[derive(Clone, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Object {
    pub(crate) route: String,
    pub(crate) body: Value,
}

impl Release {
    pub(crate) fn load(name: &str) -> Self {
        let file = format!("{FIXTURE_DIR}/{name}/objects.toml");
        let text = fs::read_to_string(&file).unwrap_or_else(|error| panic!("{file}: {error}"));
        Self { name: name.to_owned(), ..toml::from_str(&text).unwrap() }
    }

    pub(crate) fn is_0_6(&self) -> bool {
        self.name == "fcd09af1"
    }

    pub(crate) fn fixture(&self, file: &str) -> PathBuf {
        Path::new(FIXTURE_DIR).join(&self.name).join(file)
    }

    /// Panics unless the binary accepts this release's `every-key.toml`.
    pub(crate) fn check_configuration(&self, binary: &Path) {
        // Creates a key file, because `heddle check` also reads the key files that the
        // configuration names.
        let directory = tempfile::tempdir().unwrap();
        let mut key = tempfile::NamedTempFile::new_in(&directory).unwrap();
        key.write_all("67".repeat(36).as_bytes()).unwrap();
        let text = fs::read_to_string(self.fixture("every-key.toml")).unwrap();
        let file = directory.path().join("heddle.toml");
        fs::write(&file, text.replace("/etc/heddle/host-c.key", key.path().to_str().unwrap()))
            .unwrap();
        stdout_of(Command::new(binary).arg("check").arg("--config").arg(file));
    }

    pub(crate) fn binary(&self) -> PathBuf {
        let file = format!("{BINARY_DIR}/heddle-{}", self.name);
        fs::canonicalize(&file)
            .unwrap_or_else(|error| panic!("{file}: {error}; run tests/released/build"))
    }
}
