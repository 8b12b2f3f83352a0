//! Tests of the `node tool` subcommands.

mod load;
