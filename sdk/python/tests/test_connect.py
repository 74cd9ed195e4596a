"""Addresses and certificates."""

import pytest
from interop.certificates import Authority

import millrace
from conftest import PATIENCE_SECONDS, Node, fails


def test_mutual_tls(tmp_path):
    authority = Authority(tmp_path)
    ca, (certificate, key) = authority.certificate, authority.issue("log")
    identity = dict(zip(("tls_cert", "tls_key"), authority.issue("app"), strict=True))
    with Node("--tls-cert", certificate, "--tls-key", key, "--tls-client-ca", ca) as node:
        with millrace.connect(node.address, tls_ca=ca, connect_timeout=PATIENCE_SECONDS, **identity) as db:
            assert db.streams() == []
        for options in ({}, {"tls_name": "other", **identity}):
            with pytest.raises(millrace.Error):
                millrace.connect([node.address], tls_ca=ca, connect_timeout=0.3, **options)


def test_bad_settings(node, tmp_path):
    with pytest.raises(ValueError, match="either dir, or addresses and tls_ca"):
        millrace.connect(node.address)
    with pytest.raises(ValueError, match="tls_key"):
        node.connect(tls_cert="app.pem")
    with pytest.raises(millrace.TimedOutError, match=tmp_path.name):
        millrace.connect(dir=tmp_path, connect_timeout=0)
    with fails("bad_config"):
        millrace.connect(node.address, tls_ca=__file__)
