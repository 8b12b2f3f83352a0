//! `node tool`.

mod load;
