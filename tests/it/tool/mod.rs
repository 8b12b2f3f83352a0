//! Tests of the `mutirao tool` subcommands.

mod load;
