//! The text of values in the keys and digests that other processes compare. It must not change
//! between releases, with a type's fields or with the compiler.

use std::net::IpAddr;
use std::path::PathBuf;

use config::{Io, Transport};
use ipnet::IpNet;

pub(crate) trait StableText {
    fn text(&self) -> String;
}

macro_rules! as_displayed {
    ($($type:ty),+) => {$(
        impl StableText for $type {
            fn text(&self) -> String {
                self.to_string()
            }
        }
    )+};
}

as_displayed!(u8, u16, IpAddr, IpNet);

impl StableText for String {
    fn text(&self) -> String {
        serde_json::Value::from(self.as_str()).to_string()
    }
}

impl StableText for PathBuf {
    fn text(&self) -> String {
        self.display().to_string().text()
    }
}

impl StableText for Io {
    fn text(&self) -> String {
        match self {
            Self::Auto => "Auto",
            Self::AfXdp => "AfXdp",
            Self::AfPacket => "AfPacket",
        }
        .to_owned()
    }
}

impl StableText for Transport {
    fn text(&self) -> String {
        match self {
            Self::Auto => "Auto",
            Self::AfXdp => "AfXdp",
            Self::Udp => "Udp",
        }
        .to_owned()
    }
}

impl<T: StableText> StableText for Option<T> {
    fn text(&self) -> String {
        self.as_ref().map_or_else(|| "None".to_owned(), |value| format!("Some({})", value.text()))
    }
}

impl<A: StableText, B: StableText> StableText for (A, B) {
    fn text(&self) -> String {
        format!("({}, {})", self.0.text(), self.1.text())
    }
}

impl<T: StableText> StableText for Vec<T> {
    fn text(&self) -> String {
        format!("[{}]", Vec::from_iter(self.iter().map(T::text)).join(", "))
    }
}
