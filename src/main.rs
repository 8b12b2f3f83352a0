//! The entry point of the `mutirao` executable.

fn main() -> std::process::ExitCode {
    mutirao::cli::main()
}
