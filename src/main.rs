//! The entry point of the `mutirao` executable.
//!
//! It uses the system's allocator. With mimalloc, jobs in memory are somewhat faster, but an idle node and each idle
//! connection are larger.

fn main() -> std::process::ExitCode {
    mutirao::cli::main()
}
