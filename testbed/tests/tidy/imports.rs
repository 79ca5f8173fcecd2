//! Which modules and crates may use which others. `docs/architecture.md` gives the reasons.

use std::path::Path;

use super::{files, paths, text};

/// The modules that emulate one family of controllers each.
const CONTROLLERS: [&str; 7] = [
    "ahci", "e1000e", "nvme", "pvscsi", "usb", "virtio", "vmxnet3",
];
/// The modules that controllers share.
const SHARED: [&str; 2] = ["common", "scsi"];

/// Whether a module may not use a path. Both are relative to the crate's root.
type Rule = fn(module: &str, path: &str) -> bool;

fn is_in(path: &str, module: &str) -> bool {
    let rest = path.strip_prefix(module);
    rest.is_some_and(|rest| rest.is_empty() || rest.starts_with("::"))
}

/// The paths that break the rule in one file. `file` is relative to the crate's `src`.
pub fn violations(file: &str, source: &str, rule: Rule) -> Vec<String> {
    let mut module: Vec<_> = file.trim_end_matches(".rs").split('/').collect();
    module.pop_if(|last| ["lib", "mod"].contains(last));
    let name = module.join("::");
    let named = paths::named_in(&module, source).into_iter();
    named.filter(|path| rule(&name, path)).collect()
}

#[track_caller]
pub fn check(src: &str, rule: Rule) {
    let (mut read, mut found) = (0, Vec::new());
    for path in files() {
        let file = path.strip_prefix(src).ok().and_then(Path::to_str);
        // `main.rs` is a crate of its own.
        let file = file.filter(|file| file.ends_with(".rs") && *file != "main.rs");
        let Some((file, source)) = file.and_then(|file| Some((file, text(&path)?))) else {
            continue;
        };
        read += 1;
        let used = violations(file, &source, rule).into_iter();
        found.extend(used.map(|used| format!("{} uses {used}", path.display())));
    }
    assert!(read > 0, "{src} has no Rust files");
    assert!(found.is_empty(), "{found:#?}");
}

fn http_below_the_daemon(module: &str, path: &str) -> bool {
    is_in(path, "http") && !is_in(module, "http") && !is_in(module, "daemon")
}

fn sibling_of_outbound(module: &str, path: &str) -> bool {
    is_in(module, "outbound") && !is_in(path, "outbound")
}

fn above_reconcile(module: &str, path: &str) -> bool {
    let above = [
        "daemon",
        "auth",
        "http",
        "balancing",
        "cluster_update",
        "imports",
        "joining",
        "keys",
        "monitoring",
        "on_demand",
        "protection",
        "replicated",
        "verification",
    ];
    is_in(module, "reconcile") && above.iter().any(|it| is_in(path, it))
}

fn caller_of_a_driver(module: &str, path: &str) -> bool {
    // The crate's root re-exports `moves` and `transfer` from `pools`.
    let callers = ["pools", "moves", "transfer"];
    is_in(module, "driver") && callers.iter().any(|caller| is_in(path, caller))
}

fn vm_in_a_device(module: &str, path: &str) -> bool {
    is_in(module, "devices") && is_in(path, "vm")
}

fn another_controller(module: &str, path: &str) -> bool {
    let family = |path: &str, names: &[&'static str]| {
        let path = path.strip_prefix("devices::")?;
        names.iter().copied().find(|name| is_in(path, name))
    };
    let own = family(module, &CONTROLLERS).or(family(module, &SHARED));
    own.zip(family(path, &CONTROLLERS))
        .is_some_and(|(own, used)| own != used)
}

#[test]
fn only_the_daemon_imports_http() {
    check("hostd/src", http_below_the_daemon);
}

#[test]
fn outbound_imports_no_sibling() {
    check("hostd/src", sibling_of_outbound);
}

#[test]
fn reconcile_imports_no_module_above_it() {
    check("hostd/src", above_reconcile);
}

#[test]
fn drivers_do_not_import_pools() {
    check("hostd/storage/src", caller_of_a_driver);
}

#[test]
fn devices_do_not_import_the_vm() {
    check("vmm/src", vm_in_a_device);
}

#[test]
fn controllers_do_not_import_each_other() {
    check("vmm/src", another_controller);
}

#[test]
fn lower_crates_do_not_depend_on_higher_ones() {
    // Storage and the VM supervisors depend on the VMM.
    let with_vmm = ["vmm", "hostd-storage", "hostd-vms"];
    for (folder, forbidden) in [
        ("hostd/sys", &with_vmm[..]),
        ("hostd/cluster", &with_vmm[..]),
        ("hostd/vsphere", &with_vmm[..]),
        ("hostd/verify", &with_vmm[..]),
        // `lqx` links it.
        ("hostd/verify", &["hostd-state", "hostd-sys"][..]),
        ("hostd/convert", &with_vmm[1..]),
    ] {
        let manifest = text(&Path::new(folder).join("Cargo.toml")).unwrap();
        let manifest: toml::Table = manifest.parse().unwrap();
        for name in forbidden {
            let dependency = manifest["dependencies"].get(*name);
            assert!(dependency.is_none(), "{folder} depends on {name}");
        }
    }
}

#[test]
fn a_forbidden_import_is_found_in_every_spelling() {
    for source in [
        "use crate::http::Context;",
        "pub(crate) use crate::{auth::{a, b}, http::{self, error::{internal as oops}}};",
        "use super::super::http::*;",
        "use crate::http as web;",
        "use crate::*; fn f() { http::serve(); }",
        "use crate as root; fn f() { root::http::serve(); }",
        "fn f<'a>(c: &'a crate::http::Context) {}",
        "fn f() { let _ = ['\"', '\\'', '{']; g::<super::super::http::Limits>(); }",
        "fn f() -> impl Sized + use<> { r#\"\"\"#; \"\\\"\"; crate::http::serve }",
        "mod tests { fn f() { if true {} } use super::super::super::http; }",
        "mod tests {} use super::super::http;",
        "macro_rules! m { () => { $crate::http::serve() } }",
    ] {
        let found = violations("host/ntp.rs", source, http_below_the_daemon);
        assert!(!found.is_empty(), "{source}");
        assert!(violations("daemon/serve.rs", source, http_below_the_daemon).is_empty());
    }
    for source in [
        "use axum::http::Request; use super::http::x; use crate::https;",
        "mod tests { use super::super::http; }",
        "// crate::http::a\n/* /* */ crate::http::b */",
        "const A: [&str; 2] = [\"\\\" crate::http::a\", r#\"\" crate::http::b\"#];",
    ] {
        let found = violations("host/ntp.rs", source, http_below_the_daemon);
        assert!(found.is_empty(), "{source}: {found:?}");
    }
}

#[test]
fn each_rule_finds_a_violation() {
    let cases: [(Rule, &str, &str, &str); 6] = [
        (
            above_reconcile,
            "reconcile/vms.rs",
            "use crate::{balancing, host};",
            "balancing",
        ),
        (
            sibling_of_outbound,
            "outbound/mod.rs",
            "use super::auth;",
            "auth",
        ),
        (
            caller_of_a_driver,
            "driver/lvm.rs",
            "use crate::{error, pools};",
            "pools",
        ),
        (
            vm_in_a_device,
            "devices/rtc.rs",
            "fn f(_: crate::vm::Vm) {}",
            "vm::Vm",
        ),
        (
            another_controller,
            "devices/nvme/mod.rs",
            "use super::{ahci, common, nvme};",
            "devices::ahci",
        ),
        (
            another_controller,
            "devices/scsi/mod.rs",
            "use crate::devices; type A = devices::virtio::B;",
            "devices::virtio::B",
        ),
    ];
    for (rule, file, source, expected) in cases {
        assert_eq!(violations(file, source, rule), [expected]);
    }
}
