//! Tests of the encoding checks, against RFC 5280 and the parser of Go's `crypto/x509`.

use super::*;
use crate::tls::samples::{CA, ED25519, der, name, revocation_list, sign, unsigned};

#[test]
fn each_field_of_a_certificate_is_checked() {
    let count = |unsigned: &str| check_and_count_extensions(&sign(unsigned));
    assert_eq!(count(&unsigned("a", "b", "")), Some(0));
    let plain = unsigned("a", "b", &CA.repeat(2));
    let edits = [
        ("a0(02(02))", "", true),
        ("a0(02(02))", "a0(02(0002))", false),
        ("02(07)", "02(0007)", false),
        ("06(2b6570)", "06(2b6570) 05()", true),
        ("06(2b6570)", "06(2b6570) 05", false),
        ("06(2b6570)", "06()", false),
        ("0c'a'", "13'a'", true),
        ("0c'a'", "04'a'", false),
        ("0c'b'", "1a'b'", false),
        ("17'2001", "17'2013", false),
        ("18'212001", "18'212013", false),
        ("03(00", "03(08", false),
        ("a3(", "81(00) 82(00) a3(", true),
        ("06(551d13)", "06(551d13) 01(ff)", true),
        ("06(551d13)", "06(551d13) 01(01)", false),
        ("04(30(01", "05(30(01", false),
    ];
    for (from, to, is_valid) in edits {
        assert_eq!(count(&plain.replacen(from, to, 1)), is_valid.then_some(2), "{to}");
    }
}

#[test]
fn the_extensions_that_go_parses_must_be_well_formed() {
    let access = "2b06010505070101";
    let cases: &[(&str, &[&str], &[&str])] = &[
        ("551d0e", &["04'id'"], &["05()"]),
        ("551d23", &["30()", "30(80'id')"], &["05()", "30(8005)"]),
        ("551d0f", &["03(01 06)"], &["03(02 06)"]),
        (
            "551d11",
            &["30(81'a' 82'b' 86'c:d' 87(01020304) 87'sixteen bytes ok')", "30(a0() a4() 88(2a))"],
            &[
                "30(81'ä')",
                "30(82'ä')",
                "30(86':')",
                "30(87(01))",
                "30(a1())",
                "30(a2())",
                "30(a6())",
                "30(a7())",
            ],
        ),
        (
            "551d13",
            &["30()", "30(01(ff))", "30(01(ff) 02(00))", "30(02(05))"],
            &["30(02(ff))", "30(05())", "30(01(01))"],
        ),
        ("551d1e", &["30(a0(30(82'a')))"], &["30()"]),
        (
            "551d1f",
            &["30(30())", "30(30(a0(a0(86'a' 86'b'))))"],
            &["30(05())", "30(30(a0(a1())))", "30(30(a0(a0(86'a' 8605))))"],
        ),
        (
            "551d20",
            &["30(30(06(2a01)) 30(06(2a02)))"],
            &["30(30(06(2a01)) 30(06(2a01)))", "30(30())"],
        ),
        ("551d21", &["30(30(06(2a01) 06(2a02)))"], &["30(30(06(2a01)))", "30(30(05() 06(2a01)))"]),
        ("551d24", &["30()", "30(80(00) 81(01))"], &["30(80())", "30(80(00) 81(0001))"]),
        ("551d25", &["30(06(2a01))"], &["30(06(8001))"]),
        ("551d36", &["02(00)"], &["02()"]),
        (
            access,
            &["30(30(06(2a01) 86'a'))", "30(30(06(2a01) 82'a'))"],
            &["30(30(86'a'))", "30(30(06(2a01) 8605))"],
        ),
        ("2a03", &["ff"], &[]),
    ];
    for (oid, good, bad) in cases {
        let accepts = |value, is_critical| {
            check_extension_value(&der(oid), is_critical, &der(value)).is_some()
        };
        let may_be_critical = !["551d0e", "551d23", access].contains(oid);
        for value in *good {
            assert!(accepts(value, false), "{oid} {value}");
            assert_eq!(accepts(value, true), may_be_critical, "{oid} {value}");
        }
        for value in *bad {
            assert!(!accepts(value, false), "{oid} {value}");
        }
    }
}

#[test]
fn name_constraints_are_read_by_their_type() {
    let value = der(
        "30(a0(30(82'.a') 30(81'b@c') 30(81'd')) a1(30(86'e') 30(87(0a000000 fffe0000)) 30(a4())))",
    );
    let found = parse_name_constraints(&value).unwrap();
    let network = NameConstraint::Network(&[10, 0, 0, 0], &[255, 254, 0, 0]);
    let emails = [NameConstraint::Email("b@c"), NameConstraint::Email("d")];
    assert_eq!(found.permitted, [NameConstraint::Dns(".a"), emails[0], emails[1]]);
    assert_eq!(found.excluded, [NameConstraint::Uri("e"), network, NameConstraint::Other]);

    for base in [
        "81'a.'",
        "86'a.'",
        "86'::1'",
        "87(00000000 ff010000)",
        "87(00000000 7f000000)",
        "87(00ff)",
    ] {
        assert!(parse_name_constraints(&der(&format!("30(a0(30({base})))"))).is_none(), "{base}");
    }
    assert!(parse_name_constraints(&der("30(a0(30(82'a'))) 00")).is_none());
}

#[test]
fn a_revocation_list_yields_all_its_serial_numbers_or_none() {
    let time = "17'200101000000Z'";
    let entries = format!("30(30(02(01) {time}) 30(02(02) {time} 30({CA})))");
    let cases = [
        (String::new(), Some(vec![])),
        (entries.clone(), Some(vec![1, 2])),
        (format!("{time} {entries} a0()"), Some(vec![1, 2])),
        (format!("18'20500101000000Z' {entries}"), Some(vec![1, 2])),
        (entries.replacen("30", "31", 1), None),
        (entries.replace(CA, "05()"), None),
        ("30(30(02(01)))".to_owned(), None),
    ];
    for (rest, expected) in cases {
        let list = der(&format!("30(30({ED25519} 30() {time} {rest}))"));
        assert_eq!(parse_revocation_list(&list).map(|it| it.serials.concat()), expected, "{rest}");
    }
    let list = der(&revocation_list("ca", "01"));
    assert_eq!(parse_revocation_list(&list).unwrap().issuer, &der(&name("ca"))[2..]);
}
