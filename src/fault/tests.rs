use super::*;

#[test]
fn a_target_is_a_kind_and_a_tree() {
    let paths = |path: &str| vec![path.to_string()];
    let target = OpKind::Write.below("/app");
    assert!(target.matches(OpKind::Create, &paths("/app/x")));
    assert!(target.matches(OpKind::Multi, &["/other".into(), "/app".into()]));
    assert!(!target.matches(OpKind::Create, &paths("/apple")));
    assert!(!target.matches(OpKind::Read, &paths("/app")));
    assert!(OpKind::Set.below("/").matches(OpKind::Set, &paths("/x")));
    assert!(Target::from(OpKind::Any).matches(OpKind::Check, &[]));
    assert!(!Target::from(OpKind::Any).matches(OpKind::Ping, &[]));
}

#[test]
fn a_target_is_met_once() {
    let mut targets = vec![OpKind::Create.into(), OpKind::Create.into()];
    assert!(!take(&mut targets, OpKind::Delete, &[]));
    assert!(take(&mut targets, OpKind::Create, &[]));
    assert!(take(&mut targets, OpKind::Create, &[]));
    assert!(!take(&mut targets, OpKind::Create, &[]));
}
