//! The API over real connections: TLS and the console's socket, a real cluster of one in a temporary folder, real
//! image files, and fake hands for everything that needs root or KVM.

mod bodies;
mod lab;
mod raw;

mod accounts;
mod agent;
mod balancing;
mod clones;
mod console;
mod crash;
mod early_refusals;
mod elsewhere;
mod identity;
mod images;
mod joining;
mod journey;
mod limits;
mod names;
mod projects;
mod recovery;
mod refusals;
mod signing_in;
mod streams;
mod tokens;
mod totp;
mod transport;
mod walk;
