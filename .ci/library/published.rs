//! Compiles only while the library has everything that these commits published. record.py writes the modules.
//! d550743 is the oldest, and each later one holds only what it adds.
//!
//! If one of them does not compile, a program of that release does not either: correct the library, never the record.

#[path = "1508f714.rs"]
mod commit_1508f714;
#[path = "432211c6.rs"]
mod commit_432211c6;
#[path = "7f5d29eb.rs"]
mod commit_7f5d29eb;
#[path = "b2bc6b99.rs"]
mod commit_b2bc6b99;
#[path = "b9a1b22d.rs"]
mod commit_b9a1b22d;
#[path = "d550743.rs"]
mod commit_d550743;
#[path = "ed38a5b9.rs"]
mod commit_ed38a5b9;
