//! How bytes travel between two machines. Clients, nodes and the proxy share it, so it knows neither the core nor the
//! store.
//!
//! ```text
//!   stream       a connection that never blocks: plain, or through a layer
//!   tls          that layer; certificates, their checks and their renewal
//!   blocking     connections and the HTTP client of threads and programs
//!   routes       where the masters of a lab are reached now
//!   token_file   follows the file of a token;  expiry: warns before tokens and certificates expire
//! ```

pub mod blocking;
pub mod expiry;
pub mod routes;
pub mod stream;
pub mod tls;
mod token_file;

pub use tls::{CertificateError, CertificateFiles, Certificates};
pub use token_file::TokenFile;
