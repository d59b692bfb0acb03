//! Tests of the formats of stock etcd.
