//! The log under openraft's own suite and under power cuts at every write, a cluster of one that restarts, clusters of
//! several hosts over real connections, and whole clusters in simulated trouble.

mod cuts;
mod disk;
mod etcd;
mod founding;
pub(super) mod lab;
mod leases;
mod many;
mod released;
mod restarts;
mod simulation;
mod suite;
mod versions;
