//! Errors of loading, attaching and configuring XDP programs; each names the device.

use std::error::Error as StdError;
use std::fmt;
use std::io;
use std::path::PathBuf;

use rustix::io::Errno;
use thiserror::Error;

use super::{BadRules, Mode};
use crate::{netlink, netns};

/// An error of a device's XDP program.
#[derive(Debug, Error)]
#[expect(missing_docs, reason = "the messages describe the variants")]
pub enum Error {
    /// The device has a foreign XDP program, or one of another heddle instance.
    #[error(
        "{device} has an XDP program already: number {program}, called `{name}`; \
         heddle can't share a device with another program (`bpftool net` shows it)"
    )]
    Occupied {
        device: String,
        program: u32,
        /// The program's name; empty if it has been unloaded since.
        name: String,
    },
    #[error("another heddle runs on {device}: it holds {}", path.display())]
    InUse { device: String, path: PathBuf },
    #[error("cannot attach to {device} in {mode} mode: {cause}")]
    Attach {
        device: String,
        /// The last mode that was tried.
        mode: Mode,
        cause: Cause,
    },
    #[error("cannot {operation} of {device}: {cause}")]
    Refused { operation: &'static str, device: String, cause: Cause },
    #[error("cannot set the XDP rules of {device}: {source}")]
    Rules { device: String, source: BadRules },
    #[error("the XDP program of {device} redirects all frames and does not support rules")]
    TakesEverything { device: String },
    #[error("the XDP program of {device} was removed, but is still attached")]
    StillAttached { device: String },
    #[error("{device} is not in the calling thread's network namespace")]
    OtherNamespace { device: String },
    #[error("there is no device with index {0} in this network namespace")]
    NoDevice(u32),
    #[error("cannot {operation} {}: {source}", path.display())]
    Pins { operation: &'static str, path: PathBuf, source: io::Error },
    #[error(transparent)]
    Netlink(#[from] netlink::Error),
    #[error(transparent)]
    Namespace(#[from] netns::Error),
}

impl Error {
    pub(super) fn is_not_found(&self) -> bool {
        matches!(self, Self::Pins { source, .. } if source.kind() == io::ErrorKind::NotFound)
    }
}

/// An error with its chain of sources, displayed on one line.
#[derive(Debug)]
pub struct Cause(Box<dyn StdError + Send + Sync>);

impl Cause {
    /// The errno in the chain, if a system call failed.
    pub fn errno(&self) -> Option<i32> {
        self.error_chain().find_map(|error| match error.downcast_ref::<Errno>() {
            Some(errno) => Some(errno.raw_os_error()),
            None => error.downcast_ref::<io::Error>()?.raw_os_error(),
        })
    }

    fn error_chain(&self) -> impl Iterator<Item = &(dyn StdError + 'static)> {
        let outermost: &(dyn StdError + 'static) = self.0.as_ref();
        std::iter::successors(Some(outermost), |&error| error.source())
    }
}

impl<E: StdError + Send + Sync + 'static> From<E> for Cause {
    fn from(error: E) -> Self {
        Self(Box::new(error))
    }
}

impl fmt::Display for Cause {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut last_text = String::new();
        for (depth, error) in self.error_chain().enumerate() {
            let text = error.to_string();
            // Skip an error whose text the enclosing error's message already ends with.
            if last_text.ends_with(&text) {
                continue;
            }
            write!(f, "{}{text}", if depth == 0 { "" } else { ": " })?;
            last_text = text;
        }
        Ok(())
    }
}
