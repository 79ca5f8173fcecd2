//! Turns the declared load of tests into nextest's settings.

use super::Stage;
use super::listing::Test;
use super::table::Load;

/// A configuration for nextest's `--tool-config-file`.
pub(super) fn configuration(batch: &[Test]) -> String {
    batch.iter().filter_map(settings).collect()
}

fn settings(test: &Test) -> Option<String> {
    // In the appliance stage a thread is half a CPU, and each host needs one CPU.
    let (threads, priority) = match (test.declared.load, test.stage) {
        (Some(Load::Alone), _) => ("'num-test-threads'", 20),
        (Some(Load::Cluster), _) => ("6", 20),
        (Some(Load::Waiting), _) => ("1", 15),
        (Some(Load::Long), Stage::Testbed) => ("2", 10),
        (Some(Load::Long), _) => ("1", 10),
        (None, Stage::Testbed) => ("2", 0),
        (None, _) => return None,
    };
    Some(format!(
        "[[profile.default.overrides]]\nfilter = '{}'\n\
         threads-required = {threads}\npriority = {priority}\n",
        test.filter()
    ))
}
