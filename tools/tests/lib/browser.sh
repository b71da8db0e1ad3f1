# For tools/tests/long.d/web-ui and etc/docs/make-pictures: installs Chromium, Playwright and axe-core, and sets
# NODE_PATH. It needs Node.

playwright=1.66.1 axe=4.14.2
browser=$PWD/target/playwright-$playwright-axe-$axe
command -v chromium >/dev/null || apt-get install -y -qq chromium >/dev/null
if [[ ! -d $browser ]]; then
    mkdir -p "$browser.new"
    (cd "$browser.new" && PLAYWRIGHT_SKIP_BROWSER_DOWNLOAD=1 npm install --silent "playwright-core@$playwright" "axe-core@$axe")
    mv "$browser.new" "$browser"
fi
export NODE_PATH=$browser/node_modules
