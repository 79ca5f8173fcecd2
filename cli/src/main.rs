//! `lqx`, the command-line client of limiquantix.
//!
//! Start at `commands`, which has one module per noun. The client uses only the public API, and
//! the server decides what is allowed. Results go to standard output, progress to standard error.
#![forbid(unsafe_code)]

mod args;
#[cfg(test)]
mod checks;
mod commands;
mod config;
mod csv;
mod download;
mod failure;
mod limits;
mod names;
mod output;
mod platform;
mod progress;
mod size;
mod terminal;
mod text;
mod waiting;

fn main() {
    let options = commands::parse(std::env::args_os()).unwrap_or_else(|error| error.exit());
    let runtime = match tokio::runtime::Builder::new_multi_thread()
        .worker_threads(2)
        .enable_all()
        .build()
    {
        Ok(runtime) => runtime,
        Err(error) => {
            eprintln!("lqx: could not start: {error}");
            std::process::exit(1);
        }
    };
    let status = match runtime.block_on(commands::run(options)) {
        Ok(()) => 0,
        Err(failure @ failure::Failure::Program(_)) => failure.status(),
        Err(failure) => {
            output::note(&failure::Report(&failure).to_string());
            failure.status()
        }
    };
    // Returning would wait for a thread that is blocked on standard input.
    std::process::exit(status);
}
