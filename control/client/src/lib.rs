//! The client side of heddle's API, for the command line and the container plugins: requests over
//! the Unix socket, their typed bodies and errors, and the flags that describe a service.
//!
//! Other programs are meant to control heddle with [`Client`] and [`AsyncClient`].
#![forbid(unsafe_code)]

mod connection;
mod error;
pub mod objects;
mod requests;
pub mod service_flags;

pub use connection::{AsyncClient, Client, Lines, Signals};
pub use error::Error;
