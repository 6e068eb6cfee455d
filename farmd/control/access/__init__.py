# SPDX-License-Identifier: Apache-2.0
"""Who may do what. A caller from the network shows `passes`; only farmd makes and checks them (`authenticator`).

A pass names its bearer and is signed with the cluster's key, so every node can judge it and none stores sessions. A
pass between nodes covers one request and lasts an hour. A session lasts 12 hours, or half an hour without use; for the
role `monitor`, which may be a screen on a wall, 30 days. A ticket continues a session at another node, for two minutes
and from one address. The password's hash is part of a session's signature, so a new password ends the sessions. Only
hashes of passwords (Argon2id) and tokens are kept. A session whose user has signed out is listed on all nodes until it
expires.

Each node has all accounts. In a merge the newer version of an account wins, and a removal wins over changes that did
not know of it. A removed account stays in the list without a role, or a node that was away would bring it back.

Client certificates were rejected because they need a revocation list. The signature of an OpenID token is not checked,
because farmd fetches the token from the provider itself, over TLS.
"""
