"""The identity service: the same answers from every process of a release, whichever other services it has."""

from shoalfs.csi import messages as m
from shoalfs.csi.server import Route, route
from shoalfs.version import __version__


def routes(name: str) -> list[Route]:
    """A probe does not ask the cluster: restarting the driver would not bring that back."""
    features = (
        m.PluginFeature(service=m.Choice(m.CONTROLLER_SERVICE)),
        m.PluginFeature(volume_expansion=m.Choice(m.ONLINE_EXPANSION)),
    )
    return [
        route(m.PLUGIN_INFO, lambda _: m.PluginInfo(name, __version__)),
        route(m.PLUGIN_FEATURES, lambda _: m.PluginFeatures(features)),
        route(m.PROBE, lambda _: m.Probed(m.Flag(True))),
    ]
