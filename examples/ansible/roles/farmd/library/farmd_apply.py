# SPDX-License-Identifier: Apache-2.0
"""`farmctl apply DIR` as a task, with --check and --diff."""

import json

from ansible.module_utils.basic import AnsibleModule


def main() -> None:
    """Apply the folder `path`, which is on this node."""
    module = AnsibleModule(
        argument_spec={
            "path": {"type": "path", "required": True},
            "options": {"type": "list", "elements": "str", "default": []},
        },
        supports_check_mode=True,
    )
    command = ["farmctl", "apply", "--yes", module.params["path"], *module.params["options"]]
    status, answer, remarks = module.run_command([*command, "--json", *["--dry-run"] * module.check_mode])
    if status:
        module.fail_json(msg=remarks, rc=status)
    data = json.loads(answer)["data"]
    result = {"changed": data["changed"], "msg": data["text"], "kept": data["kept"]}
    if module._diff:  # Otherwise -v would show the files' text, too.
        result["diff"] = {"prepared": data["difference"]}
    module.exit_json(**result)


if __name__ == "__main__":
    main()
