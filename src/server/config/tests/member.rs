//! The settings of a node's member: in the file, in the store and in the environment.

use super::case::{file, problems, read};
use crate::config::{Inputs, MemoryLimit, Purpose, Repair, Spec, StoredConfig};

const ALL: &str = "repair: off\nprefixQuotas: /a/=1MiB,auto\nmemoryLimit: 268435456";

#[test]
fn a_node_replaces_itself_and_has_no_quotas_by_default() {
    let settings = read(&Inputs::default(), &file("")).unwrap().spec.member_settings();
    assert_eq!((settings.repair, settings.memory_limit), (Repair::Replace, MemoryLimit::Auto));
    assert!(settings.prefix_quotas.is_off());
}

#[test]
fn the_cluster_shares_all_settings_but_the_memory_limit() {
    let config = read(&Inputs::default(), &file(ALL)).unwrap();
    let own = config.spec.member_settings();
    assert_eq!((own.repair, own.memory_limit), (Repair::Off, MemoryLimit::Bytes(256 << 20)));
    let shared = Spec::from_cluster_json(&config.spec.cluster_json()).unwrap().member_settings();
    assert_eq!((shared.repair, shared.memory_limit), (Repair::Off, MemoryLimit::Auto));
    assert_eq!(shared.prefix_quotas.to_string(), "/a/=1MiB,auto");
    let printed = read(&Inputs::default(), &config.yaml(false, &config.derived_urls())).unwrap();
    assert_eq!(printed.spec.member_settings(), own);
}

#[test]
fn the_variable_for_repairs_overrides_the_store() {
    let repair = |text: &str| {
        let stored =
            StoredConfig { name: "home".into(), cluster_json: r#"{"repair":"store"}"#.into() };
        let environment = [("KAT_REPAIR".to_owned(), text.to_owned())].into();
        let purpose = Purpose::Run;
        let stored = Some(stored);
        let inputs = Inputs { purpose, stored, environment, ..Inputs::default() };
        read(&inputs, &file("")).map(|config| config.spec.member_settings().repair)
    };
    assert_eq!([repair("").unwrap(), repair("off").unwrap()], [Repair::Store, Repair::Off]);
    assert_eq!([repair(" ").unwrap(), repair("\"Off\"\r").unwrap()], [Repair::Store, Repair::Off]);
    assert!(repair("no").unwrap_err().to_string().contains("KAT_REPAIR=no"));
}

#[test]
fn invalid_settings_are_reported_together() {
    let found = problems("repair: stroe\nprefixQuotas: /a/=much\nmemoryLimit: 256").join("\n");
    for part in ["one of off, store, replace", "\"much\" is no size", "256B are too few"] {
        assert!(found.contains(part), "{found}");
    }
}

#[test]
fn a_node_reports_variables_that_have_no_effect() {
    let stored = Some(StoredConfig { name: "home".into(), cluster_json: "{}".into() });
    let variables = [("KAT_PREFIX_QUOTAS", "auto"), ("KAT_MEM_LIMIT", "1GiB")];
    let environment = variables.map(|(name, text)| (name.to_owned(), text.to_owned())).into();
    let inputs = Inputs { purpose: Purpose::Run, stored, environment, ..Inputs::default() };
    let config = read(&inputs, &file("")).unwrap();
    assert!(config.spec.member_settings().prefix_quotas.is_off());
    assert_eq!(config.differences[0].field, "prefixQuotas");
    assert!(config.notes.concat().contains("did you mean KAT_MEMORY_LIMIT?"));
}

#[test]
fn a_block_has_one_quota_on_each_line() {
    let config = read(&Inputs::default(), &file("prefixQuotas: |\n  /a/=1MiB\n  auto")).unwrap();
    assert_eq!(config.spec.member_settings().prefix_quotas.to_string(), "/a/=1MiB,auto");
}

#[test]
fn a_list_of_quotas_is_stored_as_its_string() {
    let stored = |value: &str| {
        let config = read(&Inputs::default(), &file(&format!("prefixQuotas: {value}")));
        config.unwrap().spec.cluster_json()
    };
    for list in ["[/a/=1MiB, auto]", "\n  - /a/=1MiB\n  - 'auto'"] {
        assert_eq!(stored(list), stored("/a/=1MiB,auto"));
    }
    assert_eq!(stored("[]"), stored("''"));
    for wrong in ["[/a/=1, /a/=2]", "[auto=85]", "[{/a/: 1MiB}]", "[/a/=1,500MB]", "[off, auto]"] {
        assert_eq!(problems(&format!("prefixQuotas: {wrong}")).len(), 1, "{wrong}");
    }
}

#[test]
fn a_stored_quota_that_is_now_a_mistake_still_opens() {
    let spec = Spec::from_cluster_json(r#"{"prefixQuotas":"auto=85"}"#).unwrap();
    assert_eq!(spec.member_settings().prefix_quotas.to_string(), r"\x61uto=85B");
}
