//! What a file changes in a cluster that exists.

use serde_json::{Map, Value as Json, json};

use super::case::{file, read};
use crate::config::inputs::Inputs;
use crate::config::{
    ChangeTiming, Changes, DesiredFields, InvalidConfig, Purpose, Spec, differences,
};

fn compare(spec: &str) -> Result<(Changes, Spec), InvalidConfig> {
    let look = Inputs { purpose: Purpose::Look, ..Inputs::default() };
    let wanted = read(&look, &file(spec)).unwrap().wanted();
    let node = read(&look, &file(""));
    let refuse = |field: &str, _: &Json| (field == "apiPort").then(|| "no".to_owned());
    wanted.compare("{}", &node.unwrap(), refuse)
}

#[test]
fn a_file_changes_the_fields_that_it_has() {
    let spec = "storeQuotaMiB: 64\nstoreProfile: wan\nnodeSubnetBits: 7\napiPort: 7\n\
                dataDir: /srv\nclusterDomain: a.b";
    let (Changes { changed, refused }, spec) = compare(spec).unwrap();
    let changed = changed.iter().map(|it| (it.field.as_str(), it.to.clone(), it.effect));
    let expected = [
        ("clusterDomain", json!("a.b"), ChangeTiming::Later),
        ("storeProfile", json!("wan"), ChangeTiming::Restart),
        ("storeQuotaMiB", json!(64), ChangeTiming::Now),
    ];
    assert_eq!(changed.collect::<Vec<_>>(), expected);
    let refused: Vec<_> = refused.iter().map(|it| it.field.as_str()).collect();
    assert_eq!(refused, ["apiPort", "dataDir"]);
    assert_eq!((spec.store_quota_mib, spec.api_port), (64, 9115));
    let found = differences("{}", &spec.cluster_json());
    assert_eq!(found.len(), 3, "{found:?}");
}

#[test]
fn fields_that_contradict_the_others_are_refused() {
    assert!(compare("leaderLeaseTTLSeconds: 7\nstoreProfile: slow-disk").is_ok());
    let wanted = DesiredFields {
        cluster: "home".to_owned(),
        fields: Map::from_iter([("storeProfile".to_owned(), json!("wan"))]),
    };
    let look = Inputs { purpose: Purpose::Look, ..Inputs::default() };
    let node = read(&look, &file("")).unwrap();
    let invalid = wanted.compare(r#"{"leaderLeaseTTLSeconds":7}"#, &node, |_, _| None).unwrap_err();
    assert!(invalid.to_string().contains("leaderLeaseTTLSeconds 7"), "{invalid}");
}
