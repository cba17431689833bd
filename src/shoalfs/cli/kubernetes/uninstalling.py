"""`shoal csi uninstall`: deletes the objects of the manifest in an order that cannot deadlock.

A mounter exits only after its node's last volume is unstaged, and that takes the node's driver. So the drivers are
deleted after the mounters have ended. The ClusterRoleBinding names the namespace and is deleted last, so an interrupted
command can be repeated.
"""

from typing import Final

from shoalfs.base.errors import UserError
from shoalfs.cli.kubernetes import kubectl
from shoalfs.process.progress import say

_CLAIMS_SHOWN: Final = 5


def uninstall(driver: str, storage_class: str) -> None:
    """Delete the driver's objects. Raises UserError if a volume is in use, and has changed nothing then; ShoalError."""
    namespace = kubectl.namespace_of(driver)
    _check_unused(driver)
    found = kubectl.named("storageclasses", storage_class)
    classes = [f"storageclass/{storage_class}"] if found is not None and found.provisioner == driver else []
    for objects in (
        [f"--namespace={namespace}", "--cascade=foreground", "deployment/controller", "daemonset/mounter"],
        [f"--namespace={namespace}", "--cascade=foreground", "daemonset/node"],
        [f"namespace/{namespace}", f"csidriver/{driver}", f"clusterrole/{driver}", *classes],
        [f"clusterrolebinding/{driver}"],
    ):
        for line in kubectl.run("delete", "--ignore-not-found", *objects).splitlines():
            say(line)
    say(f"{driver} is uninstalled. The volumes' files stay, and so do the machines of `shoal cluster cert list`")


def _check_unused(driver: str) -> None:
    attachments = [each.spec for each in kubectl.get("volumeattachments") if each.spec.attacher == driver]
    if not attachments:
        return
    claims = {each.metadata.name: each.spec.claim_ref for each in kubectl.get("persistentvolumes")}
    names = sorted(
        f"{claim.namespace}/{claim.name}" if (claim := claims.get(volume)) else volume
        for volume in {each.source.persistent_volume_name for each in attachments}
    )
    more = f" and {len(names) - _CLAIMS_SHOWN} more" if len(names) > _CLAIMS_SHOWN else ""
    raise UserError(
        f"{driver}: claims are in use ({', '.join(names[:_CLAIMS_SHOWN])}{more}): delete their pods, wait until "
        "`kubectl get volumeattachments` has none of this driver, then repeat the command"
    )
