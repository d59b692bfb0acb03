//! Tests of the DER reader, against X.690 and the limits of Go's `cryptobyte`.

use super::*;
use crate::tls::samples::der;

/// Checks that `read` accepts each `good` element and refuses each `bad` one.
fn check(read: fn(&mut DerReader<'_>) -> bool, good: &[&str], bad: &[&str]) {
    for element in good.iter().chain(bad) {
        assert_eq!(read(&mut DerReader(&der(element))), good.contains(element), "{element}");
    }
}

#[test]
fn a_length_must_have_its_shortest_form() {
    let good =
        [("0400", 0), ("047f", 127), ("048180", 128), ("04820101", 257), ("0483010000", 65536)];
    let bad = ["04817f", "04820080", "0480", "04850000000080", "1f00", "ff00", "0483020000"];
    let read = |head| {
        let input = [der(head), vec![0; 70_000]].concat();
        let mut reader = DerReader(&input);
        let (tag, content) = reader.read_any_element()?;
        assert_eq!((tag, content.0.len() + reader.0.len()), (OCTET_STRING, 70_000));
        Some(content.0.len())
    };
    for (head, length) in good {
        assert_eq!(read(head), Some(length), "{head}");
    }
    for head in bad {
        assert_eq!(read(head), None, "{head}");
    }
}

#[test]
fn an_optional_element_may_be_absent_but_not_malformed() {
    let cases = [
        ("01(ff)", Some(true)),
        ("01(00)", Some(false)),
        ("05()", Some(false)),
        ("01(01)", None),
        ("01()", None),
    ];
    for (element, expected) in cases {
        assert_eq!(DerReader(&der(element)).read_optional_bool(), expected, "{element}");
    }
    check(|it| it.read_optional(SET).is_some(), &["", "31()", "30"], &["31", "3101"]);
    check(|it| it.read(SET).is_some(), &["31()"], &["", "30()"]);
}

#[test]
fn an_integer_is_signed_minimal_and_at_most_64_bits() {
    let cases = [
        ("00", Some(0)),
        ("7f", Some(127)),
        ("0080", Some(128)),
        ("0102", Some(258)),
        ("80", Some(-128)),
        ("ff", Some(-1)),
        ("ff7f", Some(-129)),
        ("7fffffffffffffff", Some(i64::MAX)),
        ("008000000000000000", None),
        ("", None),
        ("007f", None),
        ("ff80", None),
    ];
    for (content, expected) in cases {
        assert_eq!(
            DerReader(&der(&format!("02({content})"))).read_i64(INTEGER),
            expected,
            "{content}"
        );
    }
}

#[test]
fn the_arcs_of_an_oid_are_minimal_and_fit_in_31_bits() {
    let good = ["06(2a)", "06(2a 7f)", "06(2a 818000)", "06(2a ffffff7f)", "06(2a 87ffffff7f)"];
    let malformed = ["06()", "06(2a 81)", "06(2a 8180)", "06(2a 8001)", "06(8001)", "04(2a)"];
    let large = ["06(2a 8880808000)", "06(2a 8980808000)", "06(2a 818080808000)"];
    check(|it| it.read_oid().is_some(), &good, &[&malformed[..], &large].concat());
    check(|it| it.read_unbounded_oid().is_some(), &[&good[..], &large].concat(), &malformed);
    assert_eq!(DerReader(&der("06(2a03)")).read_oid(), Some(&[0x2a, 3][..]));
}

#[test]
fn the_unused_bits_of_a_bit_string_are_zero() {
    let good = ["03(00)", "03(00 ff)", "03(01 fe)", "03(07 ff80)", "03(07 00)"];
    check(
        |it| it.read_bit_string().is_some(),
        &good,
        &["03()", "03(01)", "03(02 fe)", "03(08 00)"],
    );
    assert_eq!(DerReader(&der("03(02 a4)")).read_bit_string(), Some((2, &[0xa4][..])));
}

#[test]
fn a_time_is_a_real_date_with_a_zone() {
    // The year 00 is 2000, a leap year, and not 1900.
    let good = [
        "17'2501010000Z'",
        "17'491231235959Z'",
        "17'000229000000Z'",
        "17'960229000000Z'",
        "18'20240229235959Z'",
        "17'2501010000+0001'",
        "17'250101000000-2459'",
        "17'2501010000+0100'",
    ];
    let bad = [
        "17'250229000000Z'",
        "18'19000229000000Z'",
        "17'251301000000Z'",
        "17'250100000000Z'",
        "17'250101240000Z'",
        "17'250101006000Z'",
        "17'250101000060Z'",
        "17'20250101000000Z'",
        "18'250101000000Z'",
        "18'20250101000000.5Z'",
        "17'250101000000'",
        "17'250101000000z'",
        "0c'250101000000Z'",
        "17'2501010000+0000'",
        "17'2501010000+2500'",
        "17'2501010000+0060'",
        "17'2501010000+0061'",
        "17'2501010000+100'",
        "17'2501010000++100'",
    ];
    check(|it| it.skip_valid_time().is_some(), &good, &bad);
}
