# SPDX-License-Identifier: Apache-2.0
"""A stack in the form that `docker compose config` prints."""

from farmd.modules.compose.stack import Stack, StackImage

IMAGES = {
    "web": StackImage("shop-web", "sha256:aa"),
    "worker": StackImage("base:1", "sha256:bb"),
    "db": StackImage("postgres:16", "sha256:cc", ["/var/lib/postgresql/data"], [5432]),
}


def bind(source, target, **more):
    return {"type": "bind", "source": source, "target": target, **more}


def volume(source, target, **more):
    return {"type": "volume", "source": source, "target": target, **more}


def port(published, target, **more):
    return {"mode": "ingress", "target": target, "published": str(published), "protocol": "tcp", **more}


def shop(*picked, is_mirrored=True, data_binds=(), folder="/srv/shop", declared=None, **changes):
    """Return the shop, of which a module runs `picked` or all. `changes` are further settings, by service."""
    needs = {"db": {"condition": "service_healthy"}}
    services = {
        "web": {"ports": [port(8080, 80)], "depends_on": needs, "restart": "unless-stopped"},
        "worker": {"restart": "unless-stopped"},
        "db": {"volumes": [volume("data", "/var/lib/postgresql/data")], "restart": "always"},
    }
    config = {
        "name": "shop",
        "services": {
            name: {"networks": {"default": None}, **own, **changes.get(name, {})} for name, own in services.items()
        },
        "networks": {"default": {"name": "shop_default"}},
        "volumes": {"data": {"name": "shop_data"}},
    }
    images = {name: IMAGES[name] for name in picked or IMAGES}
    return Stack(folder, config | (declared or {}), images, folder, is_mirrored, list(data_binds), made_ns=1)
